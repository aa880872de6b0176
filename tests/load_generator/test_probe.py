"""Finding the disk that is measured."""

import asyncio

import pytest

from pyiscsi_target.client import Initiator, parse_url
from pyiscsi_target.load_generator.probe import NotMeasured, probe, serial_in
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import MIB


@pytest.fixture(scope="module")
def tgt(tmp_path_factory):
    """LUN 0 of tgtd is a controller."""
    image = tmp_path_factory.mktemp("tgt") / "disk.img"
    image.write_bytes(b"data".ljust(512) * (2 * MIB // 512))
    with tgtd([image]) as server:
        yield server


def find(url):
    return asyncio.run(probe(parse_url(url), Initiator(), 30, writes=False, overwrite=None)).info


@pytest.mark.slow
def test_first_disk_is_used_if_no_lun_is_given(tgt):
    assert find(tgt.url().removesuffix("/0")).lun == 1


def test_lun_that_is_not_a_disk_is_rejected_with_the_available_luns(tgt):
    with pytest.raises(NotMeasured, match=r"LUN 0 is not a disk; available LUNs: 1$"):
        find(tgt.url(0))


def test_missing_lun_is_rejected_with_the_available_luns(tgt):
    with pytest.raises(NotMeasured, match=r"LUN 7 is not a disk; available LUNs: 1$"):
        find(tgt.url(7))


@pytest.mark.parametrize("stored", [b"0815", b"0815\0", b"  0815  "])
def test_padding_is_not_part_of_a_serial_number(stored):
    assert serial_in(bytes([0, 0x80, 0, len(stored)]) + stored + b"more") == "0815"
