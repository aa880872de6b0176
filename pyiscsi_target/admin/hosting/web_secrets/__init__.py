"""The secrets of the web UI: the administrator password, the sign-ins and the HTTPS key.

They are files in a private directory, which the server, the web process and the `web` command
share. They are not state documents, so no backup contains them. All functions may block.
"""
