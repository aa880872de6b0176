"""Identifiers that initiators rely on across restarts: port numbers, LUNs, server identity."""
