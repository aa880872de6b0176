"""The status report, alerts, metrics, history and recent events. Runs in the server.

Commands only reuse the text of some alerts.
"""
