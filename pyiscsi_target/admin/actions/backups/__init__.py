"""The actions that write, verify, delete and schedule backups. They never run in the server."""
