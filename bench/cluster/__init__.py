"""The workloads of a failover cluster: uncached reads, FUA writes, a reservation, several nodes.

`cluster_load.c` generates them with the login keys of Microsoft's initiator. This server gets each
workload on a raw file and on a dynamic VHDX file. tgtd serves raw files only, so it is the
reference for both.
"""
