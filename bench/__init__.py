"""The benchmark, which compares this server with tgtd or an earlier version (`make bench`)."""
