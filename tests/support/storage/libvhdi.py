"""Read a VHD with libvhdi. Its Python binding is for Debian's own Python only."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.system.process import missing_tool, tool

PYTHON = "/usr/bin/python3"

SCRIPT = """
import sys
import pyvhdi
opened = []
for path in sys.argv[1:]:
    file = pyvhdi.file()
    file.open(path)
    if opened:
        opened[-1].set_parent(file)
    opened.append(file)
child = opened[0]
print(child.get_parent_filename(), child.get_parent_identifier(), file=sys.stderr)
size = child.get_media_size()
for at in range(0, size, 4096):  # longer reads may mix up parent and child
    sys.stdout.buffer.write(child.read_buffer_at_offset(min(4096, size - at), at))
"""


@dataclass(frozen=True)
class Read:
    """A disk as libvhdi reads it."""

    content: bytes
    parent_name: str
    parent_id: str


def read_disk(path: Path, *parents: Path) -> Read:
    """Read the whole disk. `parents` begin with the direct parent."""
    done = subprocess.run([tool(PYTHON), "-c", SCRIPT, path, *parents], capture_output=True)
    errors = done.stderr.decode()
    if "ModuleNotFoundError" in errors:
        missing_tool("python3-libvhdi")
    assert done.returncode == 0, errors
    name, identifier = errors.rsplit(None, 1)
    return Read(done.stdout, name, identifier)
