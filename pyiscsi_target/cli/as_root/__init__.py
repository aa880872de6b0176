"""Runs a command that root has started as a service's user instead, using `privileges`."""
