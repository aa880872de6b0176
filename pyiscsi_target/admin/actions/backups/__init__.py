"""Actions on backups and jobs. Never run in the server.

A deleted disk, a copy and a whole server are all restored by `recovery`, which writes the copies of
a `Plan` and plans again if one of them is damaged. `recovery_plan` chooses the copy of each disk,
and `recovery_sources` makes the plan for a server. `restore_existing` uses the same steps for its
warnings about a single disk, and `identity_match` decides whether a copy may overwrite that disk.
"""
