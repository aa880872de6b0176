"""What Linux and systemd provide: accounts, ACLs, mounts, unit files and the Debian service.

These modules can be imported on every system.
"""
