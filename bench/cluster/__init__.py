"""The workloads of a failover cluster: uncached reads, FUA writes, a reservation, several nodes.

`cluster_load.c` generates them with the login keys of Microsoft's initiator. Both sides of a
comparison do the same work on the same storage. tgtd serves no VHDX files, so its raw file is the
reference for both of this server's formats.
"""
