"""What the server remembers across restarts: events, failovers, graphs, and how it last stopped.

`..recorder` decides what is saved, and when. Unlike the state store, the history is expendable.
The server starts and serves without it.
"""
