"""Handlers for the requests that arrive on the control socket.

They run on the server's event loop. If no server is running, `offline` runs them in the command.
"""
