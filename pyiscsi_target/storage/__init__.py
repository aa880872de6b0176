"""Backing stores: raw files, block devices, VHD and VHDX images, memory and Ceph RBD images.

A store serves byte ranges (`base`) and knows nothing about SCSI or iSCSI.

`open` opens a store, and `create` creates an image. `raw`, `vhd` and `vhdx` implement the formats,
and the last two share `blocks`. All three do their I/O through `file`, and `ceph` serves RBD
images. `filters`, `overlay` and `tracking_store` wrap another store, and `images` maintains images.

`create.new_image` builds an image under a temporary name, and publishes it through `file.new_file`.
Clones, conversions and restores fill it with `images.convert.ImageWriter`, which skips zeroes and
follows the space plan (`space`). `flush_batch` decides when such jobs flush.
"""
