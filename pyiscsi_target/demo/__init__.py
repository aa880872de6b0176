"""The failover demo: a temporary server and two simulated cluster nodes in one process."""
