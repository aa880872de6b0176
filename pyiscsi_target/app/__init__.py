"""The composition root: starts, runs and drains the server."""

from .application import Application, EditedWhileStarting, StartError, StoppedWhileStarting

__all__ = ["Application", "EditedWhileStarting", "StartError", "StoppedWhileStarting"]
