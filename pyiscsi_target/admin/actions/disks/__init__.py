"""Actions on disks, their images, mappings, snapshots and reservations. Never run in the server."""
