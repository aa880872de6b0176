"""Monitoring of the running server: the status report, alerts, history and recent events."""
