"""Restoring: choosing a backup, reading it even if it is damaged, and creating a server from it.

A restore reads from the one destination or backup that the user specifies. Only a separate copy or
a lost server falls back on an older backup.
Copies in other destinations only cause a warning or a question. A damaged copy counts as intact if
all of its data can be salvaged, and is otherwise used only with `--damaged`. Half of this choice
is made in this package:

- `selection` lists a disk's copies, newest first: those with its seed, and then its namesakes.
- `salvage` reads a copy, and so finds out whether it is intact.
- `decision` chooses between the copy and a lost server's surviving images, which `facts` collects.
- `server` restores a server into a new directory, from the newest complete and intact backup.

The other half is in `admin/actions/restore/`:

- `recovery_plan.py` has the table that picks one of the listed copies.
- `restore_sources.py` picks the one backup from which disks of this server are restored.
- `identity_match.py` decides whether a namesake's copy may overwrite that disk.

`in_place` then writes the copy over a served disk (see `admin.handlers.restore`), or `extraction`
writes it to a new image.
"""
