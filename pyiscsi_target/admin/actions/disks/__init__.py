"""Actions on disks, their images, mappings and reservations. Never run in the server."""
