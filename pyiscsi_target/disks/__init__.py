"""The disks that a server serves, independent of their storage backend."""
