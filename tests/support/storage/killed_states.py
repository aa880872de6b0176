"""Generate every state in which a killed process can leave a directory.

A kill does not lose the page cache, so a copy made just before a modifying system call is the state
after a kill at that call.

After a power cut, a real file system may have a file's data but not its new length. These states
can be generated too.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from threading import RLock
from typing import Any
from unittest import mock

from pyiscsi_target.storage.file import allocation as holes
from tests.support.system.io_engines import without_aio

_CHANGING = (
    "chmod", "ftruncate", "link", "pwrite", "pwritev", "rename", "replace", "unlink", "utime",
    "write",
)  # fmt: skip
_FLUSHES = ("fsync", "fdatasync")


@contextmanager
def killed_states(
    directory: Path, copies: Path, *, loses_growth: bool = False
) -> Iterator[list[Path]]:
    """Copy the directory before every change during the block, and yield the list of copies.

    With `loses_growth`, each file is truncated to its length at its last flush, and only copies in
    which that makes a difference are made.
    """
    found: list[Path] = []
    flushed: dict[int, int] = {}
    lock, is_copying = RLock(), list[bool]()
    if loses_growth:
        flushed = {path.stat().st_ino: path.stat().st_size for path in directory.iterdir()}

    def before(call: Callable[..., Any]) -> Callable[..., Any]:
        def called(*arguments: Any, **options: Any) -> Any:
            with lock:  # no other thread changes a file during the copy
                if not is_copying and (not loses_growth or _has_grown(directory, flushed)):
                    found.append(copies / str(len(found)))
                    is_copying.append(True)
                    _copy(directory, found[-1], flushed)
                    is_copying.clear()
                return call(*arguments, **options)

        return called

    def noted(flush: Callable[[int], None]) -> Callable[[int], None]:
        def called(descriptor: int) -> None:
            flush(descriptor)
            status = os.fstat(descriptor)
            flushed[status.st_ino] = status.st_size

        return called

    flushes = {name: noted(getattr(os, name)) for name in _FLUSHES if loses_growth}
    originals = {name: getattr(os, name) for name in _CHANGING if hasattr(os, name)}
    with (
        without_aio(),  # AIO syncs cannot be intercepted
        mock.patch.dict(vars(os), {name: before(call) for name, call in originals.items()}),
        mock.patch.dict(vars(os), flushes),
        mock.patch.object(holes, "fallocate", _wrapped(before, holes.fallocate)),
    ):
        yield found


def _wrapped(
    before: Callable[[Callable[..., Any]], Callable[..., Any]], call: Callable[..., int] | None
) -> Callable[..., int] | None:
    return None if call is None else before(call)


def _has_grown(directory: Path, flushed: Mapping[int, int]) -> bool:
    found = [path.stat() for path in directory.iterdir()]
    return any(status.st_size > flushed.get(status.st_ino, status.st_size) for status in found)


def _copy(directory: Path, copy: Path, flushed: Mapping[int, int]) -> None:
    """Copy with modes, times and holes. `flushed` has lengths of files by inode number."""
    copy.mkdir(parents=True)
    for path in directory.iterdir():
        target = copy / path.name
        # Unbuffered, because `data_runs` moves the file position.
        with path.open("rb", buffering=0) as source, target.open("wb") as file:
            status = os.fstat(source.fileno())
            size = min(status.st_size, flushed.get(status.st_ino, status.st_size))
            file.truncate(size)
            for start, end in holes.data_runs(source.fileno(), 0, size):
                source.seek(start)
                file.seek(start)
                file.write(source.read(end - start))
        shutil.copystat(path, target)
