"""Restoring: choosing a backup, reading it even if it is damaged, and creating a server from it."""
