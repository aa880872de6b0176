"""Disks from programs that expose only the size that the geometry covers."""

import asyncio
from dataclasses import replace

import pytest

from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.open import open_image, open_store
from pyiscsi_target.storage.request import DiskRequest
from pyiscsi_target.storage.vhd.create import new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import geometry_of, parse_footer
from tests.support.frontends.disk_commands import done, image_info
from tests.support.storage.vhd_files import put, with_creator

MIB = 1 << 20
SIZE = 33 * MIB
SHOWN = geometry_of(SIZE).size_bytes
LAST = b"the last sector".ljust(512, b".")


@pytest.fixture(params=[new_fixed, new_dynamic])
def image(request, tmp_path):
    """A Virtual PC disk with data in its first and last sector."""
    new = request.param(SIZE)
    path = put(tmp_path / "data.vhd", new)
    write(path, 0, b"first".ljust(512))
    write(path, SIZE - 512, LAST)
    raw = path.read_bytes()
    footer = replace(parse_footer(raw[-512:]), creator_application=b"vpc ").pack()
    head = footer if raw.startswith(b"conectix") else raw[:512]
    path.write_bytes(head + raw[512:-512] + footer)
    return path


def write(path, offset, data):
    async def run():
        async with open_image(path, read_only=False) as disk:
            await disk.write(offset, [data])

    asyncio.run(run())


def size_of(path, *, read_only=True, served_bytes=None):
    store = open_store(
        path.name,
        DiskRequest(
            size_bytes=None,
            read_only=read_only,
            base=path.parent,
            block_size=512,
            served_bytes=served_bytes,
        ),
    )
    store.close_blocking()
    return store.size_bytes


def footer_of(path):
    return parse_footer(path.read_bytes()[-512:])


@pytest.mark.slow
def test_info_and_convert_use_the_full_size(image):
    assert 0 < SIZE - SHOWN < 2 * MIB
    assert image_info(image)["size_bytes"] == SIZE
    copy = image.with_name("copy.img")
    done("convert", image, copy)
    assert copy.stat().st_size == SIZE
    assert copy.read_bytes().endswith(LAST)


@pytest.mark.slow
@pytest.mark.parametrize("read_only", [True, False])
def test_a_disk_that_was_served_keeps_its_size(image, read_only):
    assert size_of(image, read_only=read_only, served_bytes=0) == SHOWN  # by an older version
    assert size_of(image, read_only=read_only, served_bytes=SHOWN) == SHOWN


@pytest.mark.slow
def test_new_disk_is_served_with_its_full_size(image):
    assert size_of(image, read_only=False) == SIZE
    assert size_of(image, served_bytes=SIZE) == SIZE


def test_a_snapshot_of_a_served_disk_keeps_its_size(tmp_path):
    image = put(tmp_path / "data.vhd", with_creator(b"vpc ", new_dynamic(SIZE)))
    assert size_of(image, read_only=False, served_bytes=0) == SHOWN
    assert footer_of(image).current_size == SHOWN  # which all programs then use
    take_snapshot(image, "one")
    assert size_of(image) == SHOWN


@pytest.mark.slow
def test_backup_gpt_at_the_end_of_the_geometry_selects_the_geometry_size(image):
    """Windows and Linux treat a GPT as damaged unless its backup is in the last sector."""
    raw = bytearray(image.read_bytes())
    write(image, SHOWN - 512, b"EFI PART".ljust(512, b"\0"))
    changed = bytearray(image.read_bytes())
    for at in (0, -512):  # writing has made the sizes equal
        if raw[at:][:8] == b"conectix":
            footer = parse_footer(bytes(changed[at:][:512]))
            footer = replace(footer, creator_application=b"vpc ", current_size=SIZE)
            changed[slice(at, at + 512 or None)] = footer.pack()
    image.write_bytes(changed)
    assert size_of(image) == SHOWN
    assert size_of(image, read_only=False) == SHOWN
    child = image.with_name("child.vhd")
    done("create", child, "--parent", image)
    assert image_info(child)["size_bytes"] == SHOWN


@pytest.mark.slow
def test_file_that_ends_at_the_geometry_has_the_geometry_size(tmp_path):
    new = with_creator(b"vpc ", new_fixed(SHOWN))
    path = put(tmp_path / "data.vhd", new)
    footer = replace(footer_of(path), current_size=SIZE).pack()
    path.write_bytes(path.read_bytes()[:-512] + footer)
    assert size_of(path) == SHOWN


@pytest.mark.slow
def test_after_a_write_every_program_shows_the_same_size(image):
    """This includes older versions of this program, which would otherwise truncate the data."""
    write(image, SIZE - 512, b"new".ljust(512))
    assert footer_of(image).current_size == SIZE
    assert footer_of(image).geometry_bytes is None
    assert size_of(image, read_only=False, served_bytes=0) == SIZE
