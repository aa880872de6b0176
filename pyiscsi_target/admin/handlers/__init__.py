"""Handlers for the requests that arrive on the control socket."""
