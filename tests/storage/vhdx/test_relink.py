"""Giving a parent a new DataWriteGuid while its child stays valid."""

from itertools import islice, product

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.vhdx.metadata import read_header_and_metadata
from pyiscsi_target.storage.vhdx.relink import renew_parent
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import new_file, open_disk, reopened


def new_pair():
    parent = new_file(4 * MIB)
    return new_file(4 * MIB, parent=open_disk(parent)), parent


def guids(child, parent):
    """Return the child's linkages without replaying its log, and the parent's DataWriteGuid."""
    linkages = read_header_and_metadata(child)[1].parent_linkages
    return linkages, read_header_and_metadata(parent)[0].data_write_guid


async def test_parent_gets_a_new_guid_and_the_child_keeps_its_own():
    """[MS-VHDX] 2.2.2: The DataWriteGuid changes before the content does."""
    child, parent = new_pair()
    header, metadata = read_header_and_metadata(child)
    seen, offsets = {guids(child, parent)[1]}, set()
    for _ in range(8):
        await renew_parent(child, parent, None)
        linkages, guid = guids(child, parent)
        assert linkages[0] == guid not in seen
        seen.add(guid)
        now, found = read_header_and_metadata(child)
        assert now.data_write_guid == header.data_write_guid
        assert found.parent_paths == metadata.parent_paths
        offsets.add(max(item.offset for item in found.items.values()))
    assert len(offsets) <= 4  # the space of old locators is used again
    assert not child.changes + parent.changes


async def test_another_parent_is_rejected():
    with pytest.raises(StorageError, match="changed by another program"):
        await renew_parent(new_pair()[0], new_pair()[1], None)


@pytest.mark.slow
async def test_power_cut_at_any_point_leaves_a_valid_chain_that_can_be_renewed_again():
    files, states = new_pair(), set()

    def noting(flush):
        async def noted():
            states.update(product(*(islice(file.crash_states(2), 12) for file in files)))
            await flush()

        return noted

    for file in files:
        file.flush = noting(file.flush)
    await renew_parent(*files, None)
    assert len(states) > 12
    for state in states:
        child, parent = map(RecordingFile, state)
        linkages, guid = guids(child, parent)
        assert guid in linkages
        reopened(child.killed(), reopened(parent.killed()))
        await renew_parent(child, parent, None)
        reopened(child.killed(), reopened(parent.killed()))


async def test_power_cut_while_a_killed_renewal_is_repeated_leaves_a_valid_chain():
    """The parent's new GUID is only in the cache, so the child must not yet drop the old one."""
    child, parent = new_pair()
    parent_flush = parent.flush
    child_flush = child.flush

    async def kill_if_changed():
        if parent.changes:
            raise InterruptedError

    async def flush_and_cut_power():
        await child_flush()
        reopened(child.durable, reopened(parent.durable))

    parent.flush = kill_if_changed
    with pytest.raises(InterruptedError):
        await renew_parent(child, parent, None)
    parent.flush = parent_flush
    child.flush = flush_and_cut_power
    await renew_parent(child, parent, None)
