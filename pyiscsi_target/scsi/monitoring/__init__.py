"""Observers of a logical unit: I/O statistics, failovers and unreserved writers."""
