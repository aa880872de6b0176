"""Locking, space allocation and I/O for one file or block device. The data path is in `engine`.

On Windows, an image has two handles. The synchronous one holds the lock and flushes. The overlapped
one does everything else, so that nothing waits for a flush, and it keeps other programs from
deleting or renaming the file.
"""
