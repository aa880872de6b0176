"""Reduce strace's lines to the calls that change files or make them durable."""

import os
import re
from typing import NamedTuple

_BY_DESCRIPTOR = {
    "write": "write writev pwrite64 pwritev pwritev2 ftruncate fallocate copy_file_range",
    "fsync": "fsync",
    "fdatasync": "fdatasync",
    "evict": "fadvise64",
}
_BY_NAME = {
    "create": "openat mkdir mkdirat symlink symlinkat",
    "write": "truncate",
    "chmod": "chmod fchmodat",
    "link": "link linkat",
    "rename": "rename renameat renameat2",
    "remove": "unlink unlinkat rmdir",
    "access": "access faccessat faccessat2",
}
_DESCRIPTOR_KINDS = {name: kind for kind in _BY_DESCRIPTOR for name in _BY_DESCRIPTOR[kind].split()}
_NAME_KINDS = {name: kind for kind in _BY_NAME for name in _BY_NAME[kind].split()}

# With "?", strace accepts a call that this architecture lacks.
_TRACED = ",".join(f"?{name}" for name in (*_DESCRIPTOR_KINDS, *_NAME_KINDS, "io_submit"))
STRACE_OPTIONS = ("-f", "--successful-only", "--no-abbrev", f"--trace={_TRACED}")

_DESCRIPTOR = re.compile(r"\d<(/[^>]*)>(?!\(deleted)")
_NAME = re.compile(r'(?:<(/[^>]*)>, )?"([^"]+)"')
_HOLE_PROBE = re.compile(r"PUNCH_HOLE, \d+, 1048576\)")  # `can_punch`, beyond the end of a file


class Call(NamedTuple):
    kind: str
    path: str
    source: str | None = None  # of a rename or a link


def parse(line, working_directory):
    """Yield the calls in a line, with absolute paths."""
    match = re.match(r"\d+ +(\w+)\((.*)", line)
    if match is None:  # a signal or an exit
        return
    name, arguments = match.groups()
    if name == "io_submit":
        for request in arguments.split("{aio_data")[1:]:
            if "IOCB_CMD_FDSYNC" in request:
                yield from _on_descriptor("fdatasync", request)
            elif "IOCB_CMD_PWRITE" in request:
                yield from _on_descriptor("write", request)
    elif name in _DESCRIPTOR_KINDS:
        yield from _on_descriptor(_DESCRIPTOR_KINDS[name], arguments)
    elif name != "openat" or "O_CREAT" in arguments:
        kind = _NAME_KINDS[name]
        paths = [
            os.path.normpath(os.path.join(working_directory, base, path))
            for base, path in _NAME.findall(arguments)
        ]
        if paths:
            yield Call(kind, paths[-1], paths[0] if kind in ("link", "rename") else None)


def _on_descriptor(kind, arguments):
    paths = _DESCRIPTOR.findall(arguments)
    if not paths or _HOLE_PROBE.search(arguments):
        return
    if kind == "evict" and "DONTNEED" not in arguments:
        return
    yield Call("write-through" if "RWF_DSYNC" in arguments else kind, paths[-1])
