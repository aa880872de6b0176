"""I/O, locking and space allocation for one open file or block device. Start with `io`."""
