"""Check that operations sync what they change, and in the right order.

The model is POSIX's, which is stricter than ext4: a file's *data* is durable after a sync of the
file, its *mode* after an `fsync`, and a new or removed *name* after a sync of its directory.

1. Nothing is renamed or linked to its final name before it is durable.
2. Nothing is unsynced when an operation reports success.
3. A marker is durable before the change that it guards.

`rules.py` lists the markers, and the exceptions to the first two rules.
"""

import os
import re
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.durability import rules
from tests.durability.file_calls import STRACE_OPTIONS, parse
from tests.support.system.strace import traced_system_calls

_BOUNDARY = "/proc/self/cwd"  # an access to it shows in the trace where an operation begins or ends


def _is_within(path, top):
    return path == top or path.startswith(f"{top}/")


class FileSystem:
    """The files that exist, and what a power cut could undo."""

    def __init__(self, paths):
        self._paths = set(paths)
        self.unsynced = set()  # of ("data", "mode" or "name", path)

    def apply(self, call):
        path = call.path
        match call.kind:
            case "write":
                self.unsynced.add(("data", path))
            case "chmod":
                self.unsynced.add(("mode", path))
            case "fdatasync":
                self.unsynced.discard(("data", path))
            case "fsync":
                entries = {name for _, name in self.unsynced if os.path.dirname(name) == path}
                self.unsynced -= {("name", entry) for entry in entries}
                self.unsynced -= {("data", path), ("mode", path)}
            case "create" if path not in self._paths:
                self._paths.add(path)
                self.unsynced.add(("name", path))
            case "link":
                self._link(call.source, path)
            case "rename":
                self._link(call.source, path)
                self._remove(call.source)
            case "remove":
                self._remove(path)

    def unsynced_in(self, top):
        """Return what is unsynced of a file or a tree, apart from its own name."""
        found = {(aspect, path) for aspect, path in self.unsynced if _is_within(path, top)}
        return found - {("name", top)}

    def _link(self, source, target):
        self._remove(target)
        for path in [path for path in self._paths if _is_within(path, source)]:
            self._paths.add(target + path.removeprefix(source))
        for aspect, path in self.unsynced_in(source):
            self.unsynced.add((aspect, target + path.removeprefix(source)))

    def _remove(self, top):
        self._paths = {path for path in self._paths if not _is_within(path, top)}
        self.unsynced -= self.unsynced_in(top)
        self.unsynced.add(("name", top))


def _matches(patterns, text):
    return any(re.fullmatch(pattern, text) for pattern in patterns)


def _violations_by(call, files):
    if call.source is not None and not _matches(rules.TEMPORARY, call.path):
        for aspect, path in files.unsynced_in(call.source):
            if aspect != "mode":
                yield f"{call.path} is published before the {aspect} of {path} is synced"
    for order in rules.ORDERS:
        if change := re.fullmatch(order.change, f"{call.kind} {call.path}"):
            marker = order.after.format(*map(re.escape, change.groups()))
            for aspect, path in files.unsynced:
                if re.fullmatch(marker, f"{aspect} {path}"):
                    yield f"{change[0]} before the {aspect} of {path} is synced: {order.or_else}"


def _violations_at_success(files, open_files):
    for aspect, path in files.unsynced:
        if aspect == "data" and path.endswith(".vhdx") and path in open_files:
            continue  # a flush ends by writing the tables, which its log has made durable
        if not (_matches(rules.TEMPORARY, path) or _matches(rules.UNSYNCED, f"{aspect} {path}")):
            yield f"the {aspect} of {path} is not synced"


def _open_files(root):
    paths = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            paths.add(os.readlink(link).removeprefix(root))
    return paths


def _split_at_boundaries(lines, root):
    """Return the calls before, in and between the operations, with `root` as the root directory."""
    parts = [[]]
    for line in lines:
        for call in parse(line, os.getcwd()):
            if call.path == _BOUNDARY:
                parts.append([])
            elif _is_within(call.path, root):
                path = call.path.removeprefix(root) or "/"
                source = call.source and call.source.removeprefix(root)
                parts[-1].append(call._replace(path=path, source=source))
    return parts


@contextmanager
def checking_syncs(root: Path):
    """Yield a context manager `operation(label)`, and check the operations when the block ends.

    This covers what this process and its new children do below `root`. Whatever they change between
    the operations counts as durable.
    """
    operations = []

    @contextmanager
    def operation(label):
        os.access(_BOUNDARY, os.F_OK)
        yield
        os.access(_BOUNDARY, os.F_OK)
        operations.append((label, _open_files(str(root))))

    files = FileSystem(f"/{path.relative_to(root)}" for path in root.rglob("*"))
    with traced_system_calls(*STRACE_OPTIONS) as lines:
        yield operation
    parts = _split_at_boundaries(lines, str(root))
    assert any(parts[1::2]), "no operation has touched a file"
    report = []
    for (label, opened), before, during in zip(operations, parts[:-1:2], parts[1::2], strict=True):
        for call in before:
            files.apply(call)
        files.unsynced.clear()
        violations = set()
        for call in during:
            violations.update(_violations_by(call, files))
            files.apply(call)
        violations.update(_violations_at_success(files, opened))
        report += [f"{label}: {violation}" for violation in sorted(violations)]
    assert not report, "\n".join(report)
