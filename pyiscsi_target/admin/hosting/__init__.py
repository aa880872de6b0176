"""What the server needs from its machine: the web process, its secrets, and access to paths.

`web_process` and `systemd` run in the server, and `web_secrets` also in the web process. The other
modules run in commands, before or next to the server.
"""
