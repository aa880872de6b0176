"""Image maintenance: inspect, check, convert, compact, merge and snapshot.

Start with `snapshots`. A snapshot, a restore or a deletion pauses a served disk to close and reopen
its chain, but reads no table meanwhile (see `prepared_child` and `storage.kept_layers`).
`snapshot_deletion` merges a child into its parent while the child is in use, which is safe because
a child never returns a range to a writable parent.

The properties that hosts see of a disk are stored in its image. A snapshot's child therefore copies
the physical sector size, and is marked if it must not become thin (`Capabilities.stays_thick`). A
snapshot's label records the disk's reservations, and is untrusted input.
"""
