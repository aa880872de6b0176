"""A Linux host with multipath and two gateways, which fail in turn while the host writes.

`python -m tests.kernel.two_gateways`, as root and in `unshare --net`: the gateways then have the
addresses at which the host finds them, so that it can follow a redirection.
"""

import asyncio
import contextlib
import re
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from pyiscsi_target.client import CommandFailed, Portal
from tests.kernel.cards import PORTAL
from tests.kernel.guest import CARDS, LINUX, booted
from tests.kernel.numbered_blocks import NumberedBlocks
from tests.kernel.open_iscsi import disk, log_in, log_out
from tests.support.ceph.cluster import running_ceph
from tests.support.ceph.pair import ACTIVE, STANDBY, Pair
from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

KEY = "0xa"
DEVICE = "/dev/dm-0"
_PATIENCE_S = 300  # the host is emulated


def run_scenario(linux, pair):
    left, right = pair.start_both()
    linux.connect(*map(str, pair.portals.values()))
    configure_multipath(linux)
    multipathd = linux.start("exec multipathd -d")
    for card in range(CARDS):  # the second login is redirected
        log_in(linux, card=card)
        disk(linux, card=card)
    assert len(left.matches(r"event=login\b")) == CARDS
    linux.run(f"udevadm wait --timeout={_PATIENCE_S} {DEVICE}; udevadm settle")
    reserve = f"--reserve --param-rk={KEY} --prout-type=5"
    for action in (f"--register --param-sark={KEY}", reserve):
        linux.run(f"mpathpersist --out {action} {DEVICE}")
    blocks = NumberedBlocks(linux, DEVICE)

    linux.disconnect(0)
    with blocks.writing():
        left.kill()
        right.wait_for_line(ACTIVE, timeout_s=_PATIENCE_S)
    blocks.check()
    check_reservation(linux, pair, "b")
    left = pair.start("a")
    left.wait_for_line(STANDBY, timeout_s=_PATIENCE_S)
    connect(linux, pair)

    linux.disconnect(1)
    with blocks.writing():
        right.send_signal(signal.SIGSTOP)
        left.wait_for_line(ACTIVE, timeout_s=_PATIENCE_S)
    blocks.check()
    blocks.write()  # including those that the frozen gateway may still write
    right.send_signal(signal.SIGCONT)
    right.wait_for_line(STANDBY, nth=2, timeout_s=_PATIENCE_S)
    blocks.check()
    check_reservation(linux, pair, "a")
    connect(linux, pair)

    linux.disconnect(0)
    with blocks.writing():
        command = [sys.executable, "-m", "pyiscsi_target", "move", pair.config("a")]
        run_tool(command, timeout_s=_PATIENCE_S, env={"PYTHONPATH": str(ROOT)})
    blocks.check()
    check_reservation(linux, pair, "b")
    left.wait_for_line(STANDBY, nth=2, timeout_s=_PATIENCE_S)
    connect(linux, pair)

    for gateway in (left, right):  # which the host reaches on different networks
        assert not gateway.matches("kind=gateway_cut_off")
    linux.run("busybox killall multipathd")
    print(multipathd.wait()[1])
    linux.run("multipath -F")
    log_out(linux)


def connect(linux, pair):
    """Both gateways work again: wait until the host has both paths."""
    linux.connect(*map(str, pair.portals.values()))
    ready = "multipathd show paths format '%T' | grep -c ready"
    linux.run(f"until [ $({ready}) = {CARDS} ]; do sleep 1; done")


def configure_multipath(linux):
    """Configure multipath as the manual describes, with a reservation key."""
    page = (ROOT / "docs/how-to/multipath.md").read_text(encoding="utf-8")
    found = re.search(r"# /etc/multipath.conf\n(.+?)```", page, re.DOTALL)
    assert found is not None
    key = f"defaults {{\n    reservation_key {KEY}\n}}"
    linux.run(
        f"echo '{found[1]}' > /etc/multipath.conf; mkdir -p /etc/multipath/conf.d\n"
        f"echo '{key}' > /etc/multipath/conf.d/key.conf"
    )


def check_reservation(linux, pair, active):
    """Check that the reservation exists, and that another host cannot write."""
    assert linux.run(f"mpathpersist --in --read-keys {DEVICE}").count(KEY) == CARDS
    reservation = linux.run(f"mpathpersist --in --read-reservation {DEVICE}")
    assert "Write Exclusive, registrants only" in reservation
    asyncio.run(_write_from_another_host(pair, active))


async def _write_from_another_host(pair, active):
    async with pair.connect(active, "other") as host:
        await host.ready(0)
        with pytest.raises(CommandFailed, match="RESERVATION CONFLICT"):
            await host.write(0, 0, bytes(512))


def _main():
    portals = [Portal.parse(PORTAL.format(card=card)) for card in range(CARDS)]
    run_tool(["ip", "link", "set", "lo", "up"])
    for portal in portals:
        run_tool(["ip", "address", "add", f"{portal.host}/32", "dev", "lo"])
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as closing:
        folder = Path(name)
        (folder / "ceph").mkdir()
        ceph = closing.enter_context(running_ceph(folder / "ceph"))
        linux = closing.enter_context(booted(folder / "linux", LINUX))
        run_scenario(linux, Pair(ceph, folder, closing, portals))
    print("the host has lost nothing")


if __name__ == "__main__":
    sys.exit(_main())
