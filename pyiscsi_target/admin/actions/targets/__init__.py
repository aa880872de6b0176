"""Actions on targets, their access rules and CHAP secrets. Never run in the server."""
