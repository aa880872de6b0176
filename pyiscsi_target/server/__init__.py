"""The data path: portals, connections, sessions, access control and reloading.

`portal` accepts a socket, `connections` decides whether there is room for it, and `connection`
moves its bytes. `login_policy` applies the rules in `access` to its login, `sessions` opens its
session, and `commands` passes its commands to the SCSI engine. They all read the config from
`running_config`, and run in the rounds of `util.event_loop`.
"""
