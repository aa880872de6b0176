"""Unpack tar archives that the tests have made."""

import tarfile
from pathlib import Path


def unpack(archive: Path, directory: Path) -> None:
    """Extract an archive. Python before 3.11.4, as in Debian 12, has no `filter` argument."""
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(directory)
