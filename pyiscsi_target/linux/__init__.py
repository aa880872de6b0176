"""What Linux and systemd provide: accounts, ACLs, mounts, sockets, units and the Debian service.

These modules can be imported on every system.
"""
