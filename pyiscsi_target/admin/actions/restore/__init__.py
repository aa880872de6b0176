"""The actions that restore from backups. They never run in the server process.

`restore` takes the disks of this server from the one backup that `restore_sources` finds.
`restore_existing` plans the restore of a disk that is still in the config, `identity_match` decides
whether a copy may overwrite that disk, and `restore_writing` does so, as the steps of one
`running_restore`.

`recovery` restores a deleted disk, a separate copy of a disk, or a whole server. It writes the
backup copies that a `Plan` lists, and plans again if one of them is damaged. `recovery_plan`
chooses the copy of each disk, and `recovery_sources` makes the plan for a server.
"""
