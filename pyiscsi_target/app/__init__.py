"""The composition root: starts, runs and drains the server."""

from .application import Application, StartError, StoppedWhileStarting

__all__ = ["Application", "StartError", "StoppedWhileStarting"]
