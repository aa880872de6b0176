"""Code shared by the image formats that divide a disk into blocks."""
