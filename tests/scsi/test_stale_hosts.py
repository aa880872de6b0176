"""Offloaded copies and UNMAP follow the rule for stale hosts, on whichever disk they change."""

import pytest

from pyiscsi_target.client.cdbs import read_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.stale_hosts import Cause, fresh_start_commands
from pyiscsi_target.scsi.task import Result
from tests.support.protocol.extended_copy import (
    copy_list,
    extended_copy,
    make_named_disk,
    named,
    segment,
)
from tests.support.protocol.peer import ISID
from tests.support.protocol.token_copy import (
    ZERO_TOKEN,
    parse_information,
    populate_token,
    receive_information,
    write_using_token,
)
from tests.support.storage.logical_unit import data_of, make_nexus, sense_of, store_of, task_for

BLOCKS = 8
NEW, OLD = b"n" * BLOCKS * 512, b"o" * BLOCKS * 512
PROTECTED = SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED
COPY_FAILED = SenseKey.COPY_ABORTED, Asc.THIRD_PARTY_DEVICE_FAILURE


class Host:
    """A new session with a source that begins with NEW, and a destination that begins with OLD."""

    def __init__(self, name="iqn.2026-11.lab.example:node1"):
        self.disks = [make_named_disk(number, DiskSettings(odx=True)) for number in (1, 2)]
        self.source, self.destination = self.disks
        for lu, data in zip(self.disks, (NEW, OLD), strict=True):
            store_of(lu).content[: len(data)] = data
        self.nexus = make_nexus(name)
        self.nexus.luns = dict(enumerate(self.disks))
        self.nexus.fresh_start_commands = fresh_start_commands(ISID, 1)
        self.name = self.nexus.initiator_name

    async def send(self, lu, cdb, data=()):
        outcome = execute(lu, task_for(self.nexus, cdb, data))
        return outcome if isinstance(outcome, Result) else await outcome

    async def copy(self, addressed):
        data = copy_list([named(lu.identity.naa) for lu in self.disks], [segment(0, 0, BLOCKS)])
        return await self.send(addressed, extended_copy(data), [data])

    async def copy_at_source(self):
        return await self.copy(self.source)

    async def copy_at_destination(self):
        return await self.copy(self.destination)

    async def copy_with_token(self):
        data_of(await self.send(self.source, *populate_token([(0, BLOCKS)])))
        *_, token = parse_information(data_of(await self.send(self.source, receive_information())))
        return await self.send(self.destination, *write_using_token(token, [(0, BLOCKS)]))

    async def write_zero_token(self):
        return await self.send(self.destination, *write_using_token(ZERO_TOKEN, [(0, BLOCKS)]))

    async def unmap(self):
        data = bytes.fromhex("0016 0010 00000000 0000000000000000 00000008 00000000")
        return await self.send(self.destination, "42 00 00000000 00 0018 00", [data])


@pytest.mark.parametrize(
    ("change", "sense"),
    [
        (Host.copy_at_source, COPY_FAILED),
        (Host.copy_at_destination, PROTECTED),
        (Host.copy_with_token, PROTECTED),
        (Host.write_zero_token, PROTECTED),
    ],
)
async def test_copy_onto_the_stale_disk_fails_and_changes_nothing(change, sense):
    host = Host()
    host.destination.stale_hosts.mark([host.name], Cause.WRITES_LOST)
    assert sense_of(await change(host)) == sense
    assert store_of(host.destination).content.startswith(OLD)
    assert not store_of(host.destination).log
    assert host.destination.stale_hosts.refused == {host.name}


@pytest.mark.parametrize(
    "copy", [Host.copy_at_source, Host.copy_at_destination, Host.copy_with_token]
)
async def test_copy_from_block_0_succeeds_but_is_no_fresh_start(copy):
    host = Host()
    host.source.stale_hosts.mark([host.name], Cause.WRITES_LOST)
    data_of(await copy(host))
    assert store_of(host.destination).content.startswith(NEW)
    assert host.name in host.source.stale_hosts.causes
    data_of(await host.send(host.source, read_16(0, 1)))
    assert not host.source.stale_hosts.causes


CHANGES = [
    Host.unmap,
    Host.copy_at_source,
    Host.copy_at_destination,
    Host.copy_with_token,
    Host.write_zero_token,
]


@pytest.mark.parametrize("change", CHANGES)
async def test_change_by_esxi_is_always_flushed(change):
    host = Host("iqn.1998-01.com.vmware:esx1")
    store, hosts = store_of(host.destination), host.destination.stale_hosts
    hosts.opened(has_page_cache=True)
    hosts.recorded_writers.add(host.name)  # as an earlier release may have left it
    data_of(await change(host))
    assert (store.log[-1][0], hosts.writers) == ("flush", set())


@pytest.mark.parametrize("change", CHANGES)
async def test_change_is_flushed_until_its_host_is_recorded_as_a_writer(change):
    host = Host()
    for lu in host.disks:
        lu.stale_hosts.opened(has_page_cache=True)
    store, hosts = store_of(host.destination), host.destination.stale_hosts
    for flushes in (1, 2):
        data_of(await change(host))
        assert (store.flushes, store.log[-1][0]) == (flushes, "flush")
    assert (hosts.writers, host.source.stale_hosts.writers) == ({host.name}, set())
    hosts.recorded_writers.add(host.name)
    data_of(await change(host))
    assert store.flushes == 2
