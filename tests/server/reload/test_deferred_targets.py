"""A server that starts while its Ceph cluster is unreachable."""

import asyncio
import json
import signal

import pytest

from pyiscsi_target.client import Portal, Session
from pyiscsi_target.state import pools
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

FILES = "iqn.2026-11.example.test:files"


@pytest.mark.exhaustive
async def test_only_logins_to_ceph_targets_wait_for_the_cluster(ceph, tmp_path):
    ceph.rbd("create", "late", "--size", "64M")
    conf = tmp_path / "ceph.conf"
    conf.write_text("[global]\nmon_host = v2:127.0.0.1:1\n", encoding="utf-8")
    config = config_of(
        tmp_path,
        server={"ceph_conf": conf, "ceph_object": "late", "ceph_user": "late"},
        disks={"file": {"path": "a.img", "size": 64 * MIB}, "ceph": {"path": "rbd:rbd/late"}},
        targets={FILES: {"luns": {0: "file"}}, TARGET: {"luns": {0: "ceph"}}},
    )
    async with serving(config, tmp_path) as live:
        live.allowed_error = "waiting_for_ceph"
        portal = Portal(*live.address())
        async with Session.connect(portal, FILES) as session:
            await session.ready(0)
        assert [one.kind for one in live.app.status.alerts.find()] == ["ceph_silent"]
        waiting = asyncio.create_task(Session.connect(portal, TARGET)._session.reconnect())
        await live.until(lambda: bool(live.app.connections._held_logins._waiting))
        conf.write_text(ceph.conf.read_text("utf-8"), encoding="utf-8")
        await waiting
        async with Session.connect(portal, TARGET) as session:
            await session.ready(0)
            await session.write(0, 0, b"here" * 128)
        assert live.app.status.alerts.find() == []
        await live.drain()


@pytest.mark.exhaustive
async def test_missing_pool_does_not_block_other_disks(ceph, tmp_path):
    ceph.rbd("create", "there", "--size", "64M")
    there, gone = "iqn.2026-11.example.test:there", "iqn.2026-11.example.test:gone"
    config = config_of(
        tmp_path,
        server={"ceph_conf": ceph.conf, "ceph_object": "pools", "ceph_user": "pools"},
        disks={"there": {"path": "rbd:rbd/there"}, "gone": {"path": "rbd:gone/a", "size": MIB}},
        targets={there: {"luns": {0: "there"}}, gone: {"luns": {0: "gone"}}},
    )
    async with serving(config, tmp_path) as live:
        live.allowed_error = "waiting_for_ceph"
        portal = Portal(*live.address())
        async with Session.connect(portal, there) as session:
            await session.ready(0)
            ceph.ceph("osd", "pool", "create", "gone", "1")
            async with Session.connect(portal, gone, timeout_s=60) as other:
                await other.ready(0)
            await session.ready(0)  # the session is still up
        assert live.app.status.alerts.find() == []


@pytest.mark.exhaustive
async def test_osd_that_hangs_at_startup_blocks_only_its_disks(ceph, tmp_path, monkeypatch):
    """Once it responds, an image that cannot be opened does not block the others."""
    monkeypatch.setattr(pools, "ANSWER_S", 0.5)
    for name in ("frozen", "locked"):
        ceph.rbd("create", name, "--size", "64M")
    ceph.rbd("lock", "add", "locked", "by hand")
    in_ceph = {name: {"path": f"rbd:rbd/{name}"} for name in ("frozen", "locked")}
    config = config_of(
        tmp_path,
        server={"ceph_conf": ceph.conf, "ceph_object": "frozen", "ceph_user": "frozen"},
        disks={"file": {"path": "a.img", "size": 64 * MIB}, **in_ceph},
        targets={FILES: {"luns": {0: "file"}}, TARGET: {"luns": {0: "frozen", 1: "locked"}}},
    )
    ceph.osd.send_signal(signal.SIGSTOP)
    try:
        async with serving(config, tmp_path) as live:
            live.allowed_error = ""  # waiting_for_ceph, and disk_not_ready
            portal = Portal(*live.address())
            async with Session.connect(portal, FILES) as session:
                await session.ready(0)
                [waiting] = live.events("waiting_for_ceph")
                assert "the Ceph pool rbd is not responding" in waiting["reason"]
                ceph.osd.send_signal(signal.SIGCONT)
                async with Session.connect(portal, TARGET, timeout_s=60) as other:
                    await other.ready(0)
                assert live.app.disks_not_ready().keys() == {"locked"}
    finally:
        ceph.osd.send_signal(signal.SIGCONT)
        [lock] = json.loads(ceph.rbd("lock", "ls", "locked", "--format", "json"))
        ceph.rbd(
            "lock", "rm", "locked", lock["id"], lock["locker"]
        )  # or the image cannot be removed
