"""Socket-level helpers: sending, busy polling and path liveness."""
