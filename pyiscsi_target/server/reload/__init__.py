"""Reloading the config of a running server: planning the changes, and applying them.

`plan` computes the changes, and `reloader` applies them. If a setting requires a restart, the
server keeps running with the old value, and accepts the new one in later reloads.

Every reload also predicts whether the new config will work later, with the code that will then
decide it. Only new problems are reported, and no key has a separate rule.
`tests/cluster/test_every_setting.py` tries each key.

  next_login                  the next login of each connected host
  registrations               the stored registrations
  admin.hosting.state_advice  the stored identities
  admin.hosting.next_start    the next start; without a server, the action checks this itself

An action's reload reopens only the disks that it changes or names, so a replaced or failed file
never blocks it. `reload --force` reopens the failed ones afterwards (`disks.failed_files`).
"""
