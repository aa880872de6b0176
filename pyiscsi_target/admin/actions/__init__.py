"""Administrative actions on a server and its config, one class each.

`action` describes how a class becomes a command, a web UI form, an API request and a Python call.
Actions run in a command, the web process or a job worker, never in the server.

They never print or prompt. If one raises ExpectedError, nothing has changed unless the message says
otherwise.
"""
