"""Stores on platforms that lack various system calls."""

from dataclasses import dataclass

import pytest

from pyiscsi_target.storage.file import allocation as holes
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from tests.support.system.os_calls import hide_calls

NOWAIT = ("RWF_NOWAIT", "RWF_DSYNC")
VECTORED = (*NOWAIT, "preadv", "pwritev")
POSITIONED = (*VECTORED, "pread", "pwrite")
HINTS = ("SEEK_DATA", "SEEK_HOLE", "posix_fadvise", "fdatasync", "memfd_create")


@pytest.fixture(autouse=True)
def _always_quiet(quiet_machine):
    """Many of these tests assert that a call runs inline."""


@dataclass(frozen=True)
class Variant:
    """A disk path on a platform that lacks the `hidden` names of `os`."""

    name: str
    path: str = "disk.img"
    hidden: tuple[str, ...] = ()
    fallocate: bool = True


VARIANTS = (
    Variant("file"),
    Variant("memory", "ram:"),
    Variant("file, no RWF flags", hidden=NOWAIT),
    Variant("file, no vectors", hidden=VECTORED),
    Variant("file, no positions", hidden=POSITIONED),
    Variant("file, no fallocate", fallocate=False),
    Variant("file, no hints", hidden=HINTS),
    Variant("file, nothing", hidden=(*POSITIONED, *HINTS), fallocate=False),
    Variant("memory, no memfd", "ram:", hidden=("memfd_create",)),
    Variant("memory, no vectors", "ram:", hidden=VECTORED),
    Variant("memory, nothing", "ram:", hidden=(*POSITIONED, *HINTS), fallocate=False),
    Variant("slow", "delay:0ms:disk.img"),
)


def hide(monkeypatch, variant):
    """Remove the calls that the variant's platform lacks."""
    hide_calls(monkeypatch, variant.hidden)
    if not variant.fallocate:
        monkeypatch.setattr(holes, "fallocate", None)


@pytest.fixture(params=VARIANTS, ids=lambda variant: variant.name)
def variant(request, monkeypatch):
    """Each variant in turn, with its calls hidden."""
    found: Variant = request.param
    hide(monkeypatch, found)
    return found


class Opener:
    """Opens stores in the test's directory."""

    def __init__(self, base):
        self.base = base

    def __call__(self, path="disk.img", size_bytes=1 << 20, *, read_only=False, block_size=512):
        return open_store(
            path,
            DiskRequest(
                size_bytes=size_bytes, read_only=read_only, base=self.base, block_size=block_size
            ),
        )


@pytest.fixture
def opener(tmp_path):
    return Opener(tmp_path)
