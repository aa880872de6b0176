"""The disks that a server serves, independent of their storage backend.

  served          all disks of a server, from opening to closing
  disk            the life cycle of one disk and its logical unit
  backend         what a backend provides; `file`, `memory`, `ceph` and `drive` implement it
  change_plan     what a reload will do to each disk, and when it reopens one
  changes         carries out that plan, or rolls it back
  reopening       whether a disk could be opened again if it were closed
  fixed_space     keeps a fixed raw or VHD image allocated
  watch           the periodic probe of files and free space
  identity        the stored identities, and how each disk was last served
  reservations    the stored reservations
  change_tracker  what has changed since the last backup

A DVD drive is a disk with a dedicated backend and command table. Changing its disc is a reload that
keeps the sessions.
"""
