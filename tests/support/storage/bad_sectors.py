"""Bad sectors in the small files of backups: manifests, checksums and verification results."""

import errno
import io
import os

from pyiscsi_target.util import regular_file


def add_bad_sectors(monkeypatch, *paths, start=0, end=512, number=errno.EIO):
    """Make reads of this range of the files fail. As in Linux, a read stops short before it."""
    inodes = {path.stat().st_ino for path in paths}

    class Damaged(io.FileIO):
        def readinto(self, buffer):
            if start <= (at := self.tell()) < end:
                raise OSError(number, os.strerror(number))
            return super().readinto(memoryview(buffer)[: start - at if at < start else None])

        def readall(self):
            raise OSError(number, os.strerror(number))

    def opened(descriptor, mode):
        kind = Damaged if os.fstat(descriptor).st_ino in inodes else io.FileIO
        return io.BufferedReader(kind(descriptor, mode))

    monkeypatch.setattr(regular_file, "open", opened, raising=False)
