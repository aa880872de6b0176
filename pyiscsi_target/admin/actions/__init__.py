"""Administrative actions on a server and its config, one class each.

`action` describes how a class becomes a command, a web UI form, an API request and a Python call.
Actions never print or prompt. If one raises ExpectedError, nothing has changed unless the message
says otherwise.
"""
