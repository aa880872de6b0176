"""Measurements of one server, each of which yields rows for the table of other measurements."""
