"""Scheduled backups: the server runs the config's backup jobs in a child process, one at a time."""
