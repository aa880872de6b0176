"""Actions on backups and jobs. Never run in the server."""
