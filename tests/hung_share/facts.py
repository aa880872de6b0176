"""What a lab holds, in a form that is the same for two runs of a story."""

import os
import re
from collections import Counter, defaultdict
from itertools import batched
from unittest.mock import patch

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.images.snapshot_metadata import read_label
from pyiscsi_target.storage.open import open_image

UNREADABLE = "unreadable"

_IMAGE_SUFFIXES = (".img", ".vhdx", ".avhdx")
_LOCKS = {".lock", ".verifying"}
_TIME = re.compile(r"20\d\d-?\d\d-?\d\d[-_T][\d-]*\dZ?")  # in the names of backups and snapshots


def _files(lab):
    for directory, subdirectories, names in lab.directory.parent.walk():
        subdirectories[:] = {*subdirectories} - {lab.mounted.name, "state", "secrets"}
        yield from (directory / name for name in {*names} - _LOCKS)


async def _image(path, root):
    """Return an image's size and its first block, which is all that the node writes."""
    try:
        async with open_image(path, read_only=True, parent_folders=[root]) as store:
            await store.read(0, memoryview(block := bytearray(512)))
            return store.size_bytes, bytes(block.rstrip(b"\0"))
    except StorageError:
        return UNREADABLE


def _open_unlocked(image, request):
    return os.open(image, os.O_RDONLY)


def _settings(config):
    tables = re.split(r"^(\[.*)\n", config, flags=re.M)[1:]
    return dict(batched(map(str.strip, tables), 2, strict=True))


async def stored(lab):
    """Return the config's tables, and the files, with the data and labels of the images."""
    root, facts = lab.directory.parent, {}
    with patch("pyiscsi_target.storage.open._open_locked", _open_unlocked):
        for path in _files(lab):
            value = "exists"
            if path == lab.config:
                facts |= _settings(path.read_text().replace(str(root), ""))
            elif path.suffix in _IMAGE_SUFFIXES and not path.is_symlink():
                value = await _image(path, root)
                if "@" in path.name:
                    label = read_label(path)
                    value = value, label.description, label.job, label.exempt_from
            facts[str(path.relative_to(root))] = value
    return facts


def comparable(facts):
    """Replace the time in the name of each backup and scheduled snapshot with its rank."""
    times = defaultdict(set)  # by the text before the time
    for match in filter(None, map(_TIME.search, facts)):
        times[match.string[: match.start()]].add(match[0])

    def rank(match):
        rivals = sorted(times[match.string[: match.start()]], key=_numbers)
        return f"TIME{rivals.index(match[0])}"

    return {_TIME.sub(rank, name, count=1): value for name, value in facts.items()}


def _numbers(time):
    return [*map(int, re.findall(r"\d+", time))]


def lost_by_job(before, after):
    """Return what a failed job has destroyed. It may add copies, and replace expired ones."""
    lost = [name for name in before if not _TIME.search(name) and before[name] != after.get(name)]
    kinds = {_TIME.sub("", name) for name in after}
    lost += [name for name in before if _TIME.sub("", name) not in kinds]
    lost += [name for name in after if UNREADABLE in str(after[name]) and name not in before]
    if _most_disks_in_a_snapshot(after) < _most_disks_in_a_snapshot(before):
        lost.append("the last complete snapshot")
    return lost


def _most_disks_in_a_snapshot(facts):
    scheduled = [name for name in facts if "@" in name and name.endswith(".vhdx")]
    counts = Counter(time for name in scheduled for time in _TIME.findall(name))
    return max(counts.values(), default=0)


def differences(first, second):
    names = sorted(first.keys() | second.keys())
    pairs = {name: (first.get(name), second.get(name)) for name in names}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
