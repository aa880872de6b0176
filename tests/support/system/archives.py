"""Unpack tar archives that the tests have made."""

import os
import tarfile
from pathlib import Path

_HOLE = bytes(4 << 20)  # larger than the fixed disks in the archives, which must stay allocated


class _SparseTarFile(tarfile.TarFile):
    """Extracts long runs of zeroes as holes. They make up nearly all of a release's images."""

    def makefile(self, tarinfo, targetpath):
        with self.extractfile(tarinfo) as source, open(targetpath, "wb") as target:
            while chunk := source.read(len(_HOLE)):
                if chunk == _HOLE:
                    target.seek(len(chunk), os.SEEK_CUR)
                else:
                    target.write(chunk)
            target.truncate()


def unpack(archive: Path, directory: Path) -> None:
    with _SparseTarFile.open(archive) as files:
        files.extractall(directory)
