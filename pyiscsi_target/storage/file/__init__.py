"""Locking, space allocation and I/O for one file or block device. The data path is in `engine`."""
