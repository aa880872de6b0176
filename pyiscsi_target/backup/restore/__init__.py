"""Restoring: choosing a backup, reading it even if it is damaged, and creating a server from it.

`selection` finds the copies of a disk by its identity, and `recovery` reads them. `in_place` writes
one over a served disk (see `admin.handlers.restore`), and `extraction` writes one to a new image.

When a server is recovered, some of its images may have survived. `facts` collects every file that
may be one, and `decision` chooses the source of each disk, or a question for the user.
"""
