"""Two Linux hosts return to their saved state, and the disk to its snapshot, again and again."""

import json
import time
from contextlib import contextmanager

import pytest

from tests.kernel.guest import booted, resumed
from tests.kernel.open_iscsi import disk, log_in
from tests.kernel.test_failover import REGISTRANTS_MAY_WRITE, register, take_over
from tests.support.servers.server import Setup, serving
from tests.support.storage.backups import run

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.exhaustive]

SHARED = Setup({"shared": {"path": "shared.vhdx", "size": "16 MiB"}})
OWNER, SURVIVOR = (f"iqn.2026-11.example.test:{name}" for name in ("owner", "survivor"))
ROUNDS = 3


def checksum(guest):
    return guest.run(f"dd if={disk(guest)} bs=1M iflag=direct status=none | sha256sum")


@contextmanager
def connected(start, folder, initiator, server):
    with start(folder / initiator.partition(":")[2], initiator) as guest:
        guest.connect(server.portal)
        yield guest


def wait_for_preview(restore, is_wanted):
    """Repeat the dry run until its reasons to require --force are the wanted ones."""
    while True:
        output = run(*restore, "--dry-run", "--json", status=None)
        if is_wanted(json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]["harmful"]):
            return
        time.sleep(0.5)


@pytest.mark.timeout(1800)
def test_every_round_of_a_failover_begins_with_the_same_owner_and_data(tmp_path):
    config = "--config", tmp_path / "config.toml"
    restore = "disk", "restore", "demo", "shared", "--with-reservations", *config
    with serving(SHARED, tmp_path) as server:
        with (
            connected(booted, tmp_path, OWNER, server) as owner,
            connected(booted, tmp_path, SURVIVOR, server) as survivor,
        ):
            for guest in (owner, survivor):
                log_in(guest)
            device = register(owner, "0xa")
            owner.run(f"sg_persist --out --reserve --param-rk=0xa {REGISTRANTS_MAY_WRITE} {device}")
            owner.run(f"mkfs.ext4 -q -E lazy_itable_init=0 {device} && mount {device} /mnt")
            owner.run("echo start > /mnt/log && sync")
            owner.save()  # with the file system mounted
            expected = checksum(survivor)
            survivor.save()
            run("disk", "snapshot", "demo", *config)

        for number in range(ROUNDS):
            with connected(resumed, tmp_path, SURVIVOR, server) as survivor:
                assert checksum(survivor) == expected
                theirs = disk(survivor)
                assert "Key=0xa" in survivor.run(f"sg_persist --read-reservation {theirs}")
                write = f"dd if=/dev/zero of={theirs} count=1 oflag=direct"
                assert survivor.start(write).wait(check=False)[0] != 0

                with connected(resumed, tmp_path, OWNER, server) as owner:
                    owner.run(f"echo round {number} >> /mnt/log && sync /mnt/log")
                    take_over(survivor, "0xb", "0xa", register(survivor, "0xb"))
                    late = owner.start("echo late >> /mnt/log && sync /mnt/log")
                    assert late.wait(check=False)[0] != 0
                    survivor.run(f"blockdev --flushbufs {theirs} && mount {theirs} /mnt")
                    assert survivor.run("cat /mnt/log") == f"start\nround {number}"
                    survivor.run("echo survivor >> /mnt/log && sync")

                    for guest in (owner, survivor):
                        guest.stop()
                    wait_for_preview(restore, lambda reasons: "silent" in reasons[0])
                    if number == 0:  # the server closes the sessions of nodes that stay saved
                        assert f"reserved by {OWNER}" in run(*restore)
            assert f"reserved by {OWNER}" in run(*restore)
        assert len(server.process.matches(r"event=failover\b")) == ROUNDS
