"""Active/standby failover between two gateways that share disks in Ceph."""
