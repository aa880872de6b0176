"""Socket-level helpers: sending, TCP statistics and path liveness."""
