"""The exceptions and the markers of `names.py`. docs/reference/stored-files.md describes the files.

All entries are regular expressions. They assume that an image has the name of its disk.
"""

from typing import NamedTuple

EXTENSION = r"\.(?:img|vhdx?)"
WRITE = "write(?:-through)?"

# Nothing reads these after a crash, except to delete them.
TEMPORARY = [
    r".*/\.(pyiscsi-target-[^/]*|private-[^/]*|unfinished|removed)(/.*)?",
    rf".*/\.[^/]*\.(tmp|old)({EXTENSION})?",
    r".*\.new",
]

# What may be unsynced when an operation succeeds, and why
UNSYNCED = {
    r"mode .*": "A read-only mode only guards against accidents.",
    r".*([/.]lock|/\.verifying|/control)": "A lock or a socket ends with its process.",
    r"name .*/recovery": "It only lets the web UI offer to resume the old jobs.",
    r".*/(hosts|backups|backup-jobs)\.json(\.1)?": "A background task may be saving it just then.",
    r".*/spare-space": "The server creates it again.",
    r".*\.changes": "It is a cache with a checksum. Without it, a backup reads the whole disk.",
    r".*/history-\w+\.gz": "The previous version only lacks the latest events.",
    r"name /versions(/.*)?": "Windows' program files are on NTFS, whose log keeps names in order.",
    r".*\.journal": "It has only unflushed writes, which need not survive a power cut.",
}


class Order(NamedTuple):
    change: str  # the kind of a call, and its path
    after: str  # what must be durable by then; "{0}" is the first group of `change`
    or_else: str


ORDERS = [
    # Disks
    Order(
        rf"{WRITE} .*/(\w+){EXTENSION}",
        r"(name|data) .*/{0}\.restoring",
        "a partly restored disk could be served",
    ),
    Order(
        r"remove .*/(\w+)\.restoring",
        r"(name|data) .*/{0}" + EXTENSION,
        "a partly restored disk could be served",
    ),
    Order(
        rf"{WRITE} .*/disks/(\w+){EXTENSION}",
        r"name .*/{0}\.changes",
        "the next backup could trust an outdated bitmap",
    ),
    Order(
        rf"rename .*/[^./]+{EXTENSION}",
        r"name .*/(new-image-[^/]*|\.pyiscsi-target-[^/]*/[^./][^/]*)",
        "a repeated recovery could take a copy for the original image, or leave it behind",
    ),
    Order(
        r"(?:rename|link) (.*)/config\.toml",
        r"name {0}/(state|config\.disks|[^/]*-secret[-\d]*|\w+/\w+" + EXTENSION + ")",
        "the config could refer to a missing file",
    ),
    # Snapshots
    Order(
        rf"rename (.*/\w+)({EXTENSION})",
        r"name {0}@\w+{1}",
        "the image could lose its parent, or a leftover link could pass for a snapshot",
    ),
    Order(
        rf"(?:{WRITE}|link) (.*@.*)",
        r"name {0}\.deleting",
        "a partly merged snapshot could appear intact, or a new one partly deleted",
    ),
    Order(
        rf"chmod (.*)@(\w+){EXTENSION}",
        r"data {0}@(?!{1}\.).*\.deleting",
        "the child of a deleted snapshot could stay writable, and lose its time",
    ),
    Order(
        r"remove (.*)\.deleting",
        r"name {0}",
        "a merged snapshot could return, and appear intact",
    ),
    Order(
        r"remove (.*)@.*\.deleting",
        r"mode {0}@.*",
        "the child of a deleted snapshot could stay writable, and lose its time",
    ),
    # Backups
    Order(
        r"evict (/backups/.*)",
        r"data {0}",
        "it would be read back from the cache",
    ),
    Order(
        rf"(?:{WRITE}|remove) (.*Z)/.*",
        r"name {0}/\.removing",
        "an interrupted deletion would not be completed",
    ),
    Order(
        rf"{WRITE} (.*Z/.*{EXTENSION})",
        r"name {0}",
        "the merge could continue in a hard-linked copy",
    ),
    Order(
        r"rename (.*)/\.removed",
        r"name {0}/[^/]*Z(/.*\.vhdx)?",
        "the last copy of a disk could be lost",
    ),
    Order(
        r"remove (.*)/\.removed/.*",
        r"name {0}/[^/]*Z",
        "a partly deleted backup could appear complete",
    ),
]
