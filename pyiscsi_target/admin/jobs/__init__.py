"""Scheduled jobs, and the client's side of backups.

The scheduler runs in the server, and starts one child process at a time. That child has a low
priority, and runs the same actions as `backup` and `backups verify`. The backup client and the
backup report run in that child, in commands and in the web process.
"""
