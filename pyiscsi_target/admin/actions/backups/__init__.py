"""Actions on backups and jobs, and the process that runs a job. Never run in the server."""
