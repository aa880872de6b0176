"""The limits that a disk reports are consistent on every backend."""

import struct
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.scsi.identifiers import Identity
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.storage import open as opening
from pyiscsi_target.storage.base import BackingStore, Capabilities, ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from tests.support.storage.images import MIB
from tests.support.storage.logical_unit import SEED, data_of, make_disk, make_nexus, run

NEXUS = make_nexus()
SIZE = 64 * MIB


def check_limits(lu):
    """Check the relations that the standard requires or that initiators rely on."""
    page = struct.unpack(">xBHIIIIIIIQ20x", data_of(run(lu, NEXUS, "12 01 b0 00ff"))[4:])
    compare, aligned, longest, optimal, _, unmap, ranges, granularity, alignment, same = page
    provisioning = data_of(run(lu, NEXUS, "12 01 b2 00ff"))[4:]
    capacity = data_of(run(lu, NEXUS, "9e 10 0000000000000000 00000020"))
    assert int.from_bytes(capacity[8:12]) == lu.block_size
    assert not aligned % (1 << (capacity[13] & 0x0F))  # otherwise Linux ignores it
    assert 0 < aligned <= optimal <= longest
    assert not optimal % aligned
    assert not longest % aligned
    assert 0 < compare <= longest
    assert same >= aligned
    is_thin = bool(capacity[14] & 0x80)
    assert is_thin == bool(provisioning[1] & 0x80) == (provisioning[2] & 0x07 == 2)
    assert [bool(one) for one in (unmap, ranges, granularity, alignment)] == [is_thin] * 4
    if is_thin:
        # QEMU rounds them down to the granularity, and aborts if nothing is left.
        assert min(longest, same, unmap) >= granularity


def settings_for(block_size, physical):
    return DiskSettings(block_size=block_size, physical_block_size=max(block_size, physical))


@given(
    st.sampled_from([512, 4096]),
    st.integers(9, 32).map(lambda exponent: 1 << exponent),
    st.one_of(st.integers(9, 32).map(lambda exponent: 1 << exponent), st.just(15 * MIB)),
    st.booleans(),
)
def test_limits_are_consistent_for_every_granularity(block_size, physical, granularity, thin):
    """A thin pool frees up to 1 GiB at a time, and some disk arrays free 15 MiB."""
    capabilities = Capabilities(deallocate_granularity_bytes=granularity)
    settings = replace(settings_for(block_size, physical), thin=thin)
    check_limits(make_disk(settings, capabilities=capabilities))


def test_large_physical_blocks_are_reported_as_the_transfer_granularity():
    """Hosts align to it, but SQL Server and ESXi reject physical blocks above 4 KiB."""
    for prefers, aligned in ((16 << 10, 32), (64 << 10, 128), (2 * MIB, 2048)):
        capabilities = Capabilities(physical_block_bytes=prefers)
        lu = make_disk(DiskSettings(physical_block_size=4096), capabilities=capabilities)
        check_limits(lu)
        assert data_of(run(lu, NEXUS, "12 01 b0 00ff"))[6:8] == aligned.to_bytes(2)
        assert data_of(run(lu, NEXUS, "9e 10 0000000000000000 00000020"))[13] & 0x0F == 3


def _image(name, block_bytes=0, kind=ImageKind.DYNAMIC):
    image_format = ImageFormat.VHDX if name.endswith("x") else ImageFormat.VHD
    return NewImage(image_format, kind, SIZE, block_bytes)


KINDS: dict[str, tuple[str, NewImage | None]] = {
    "raw": ("disk.img", None),
    "memory": ("ram:", None),
    "slow": ("delay:1ms:disk.img", None),
    "vhd fixed": ("disk.vhd", _image("vhd", kind=ImageKind.FIXED)),
    "vhdx fixed": ("disk.vhdx", _image("vhdx", kind=ImageKind.FIXED)),
    **{f"vhd {size} KiB": ("disk.vhd", _image("vhd", size << 10)) for size in (512, 2048)},
    **{f"vhdx {1 << n} MiB": ("disk.vhdx", _image("vhdx", MIB << n)) for n in (0, 5, 8)},
}


@pytest.fixture(params=["holes", "no holes"])
def holes(request, monkeypatch):
    """Run with and without hole punching, which exFAT, SMB, 9p, Windows and macOS lack."""
    if request.param == "no holes":
        monkeypatch.setattr(opening, "can_punch", lambda fd, size_bytes, **_: False)


@pytest.fixture
def open_kind(tmp_path):
    stores: list[BackingStore] = []

    def open_one(kind, block_size=512, **options):
        path, image = KINDS[kind]
        if image is not None:
            create_image(tmp_path / path, replace(image, sector_bytes=block_size))
        size = SIZE if image is None else None
        arguments = {"read_only": False, "base": tmp_path, "block_size": block_size, **options}
        stores.append(open_store(path, DiskRequest(size_bytes=size, **arguments)))
        return stores[-1]

    yield open_one
    for store in stores:
        store.close_blocking()


@pytest.mark.slow(after=34)
@pytest.mark.usefixtures("holes")
@pytest.mark.parametrize("discards", [False, True])
@pytest.mark.parametrize(
    ("kind", "block_size"),
    # A VHD has sectors of 512 bytes.
    [(kind, size) for kind in KINDS for size in (512, 4096) if size == 512 or "vhd " not in kind],
)
def test_limits_are_consistent_for_every_kind_of_store(open_kind, kind, block_size, discards):
    store = open_kind(kind, block_size, discards=discards)
    settings = settings_for(block_size, store.capabilities.physical_block_bytes)
    check_limits(LogicalUnit("disk", store, Identity.from_seed(SEED), settings))


@pytest.mark.slow
def test_write_same_of_the_reported_maximum_length_succeeds():
    for granularity in (4096, 32 * MIB):
        capabilities = Capabilities(deallocate_granularity_bytes=granularity)
        lu = make_disk(size_bytes=3 * 32 * MIB, capabilities=capabilities)
        page = data_of(run(lu, NEXUS, "12 01 b0 00ff"))
        for flags in ("00", "08"):
            cdb = f"93 {flags} 0000000000000000" + page[4 + 36 : 4 + 40].hex()
            assert run(lu, NEXUS, cdb, [bytes(512)]).status == Status.GOOD


@pytest.mark.parametrize(
    ("block_size", "frees", "granularity"),
    [
        (512, 512, 32 << 10),
        (4096, 4096, 32 << 10),
        (512, 12 << 10, 36 << 10),  # whole units of the device
        (512, 64 << 10, 64 << 10),
        (4096, 2 * MIB, 2 * MIB),
    ],
)
def test_unmap_granularity_is_at_least_32_kib(block_size, frees, granularity):
    """Windows 11 does not trim disks that report less. Smaller ranges are still freed."""
    settings = settings_for(block_size, 4096)
    lu = make_disk(settings, capabilities=Capabilities(deallocate_granularity_bytes=frees))
    page = data_of(run(lu, NEXUS, "12 01 b0 00ff"))
    assert int.from_bytes(page[28:32]) * block_size == granularity
