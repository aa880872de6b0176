"""Code shared by the image formats that divide a disk into blocks.

`reader` has the read path, and `image` the write path. A request is submitted to the file only if
it maps to one contiguous range of one file and, for a FUA write, if that mapping is already
durable. `chain` resolves the parents of an image, and `owners` finds the one that holds a range.
`fragmented_read` and `extent_search` work through a whole chain, with one thread call per file.
"""
