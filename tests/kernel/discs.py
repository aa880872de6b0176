"""ISO files for guests."""

from tests.support.system.process import run_tool


def make_iso(path, files, *options):
    """Write an ISO file that contains `files`, a mapping from names to content."""
    (content := path.with_suffix("")).mkdir()
    for name, data in files.items():
        (content / name).write_bytes(data)
    run_tool(["genisoimage", "-quiet", "-r", *options, "-o", path, content])
    return path
