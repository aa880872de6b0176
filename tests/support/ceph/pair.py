"""Two gateways with one disk in Ceph, as processes on this machine.

`python -m tests.support.ceph.pair`, as root, cuts the active one off from the cluster alone, and
then from its hosts alone. It needs `unshare --net`: all of this runs in a network of its own.
"""

import asyncio
import contextlib
import re
import socket
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from itertools import count
from pathlib import Path

from pyiscsi_target.client import ClientError, ConnectionLost, Initiator, Portal, Session
from pyiscsi_target.client.session import Connecting
from tests.support.ceph.cluster import CephCluster, running_ceph
from tests.support.protocol.peer import PATIENCE_S
from tests.support.servers.server import ROOT, TARGET, serve_command, toml_document
from tests.support.system.process import Child, run_tool

ACTIVE, STANDBY = r"event=active\b", r"event=standby\b"
HOST_GIVES_UP_S = 60.0  # as Windows does, and Linux with the documented settings

_USER = 1234  # whose packets to the cluster are dropped
_RIGHTS = "+dac_override,+dac_read_search,+fowner,+chown"
_numbers = count()


def block(number: int, version: int) -> bytes:
    """A block that says which it is, and how often it was written."""
    return (b"%d %d " % (number, version)).ljust(512, b".")


def _free_portal(address: str) -> Portal:
    """Other programs take ports of 127.0.0.1 for their connections, so take other addresses."""
    with socket.create_server((address, 0)) as probe:
        return Portal(address, int(probe.getsockname()[1]))


class Pair:
    """`tables`: the config of both."""

    def __init__(
        self,
        ceph: CephCluster,
        folder: Path,
        closing: contextlib.ExitStack,
        portals: Sequence[Portal] = (),
    ) -> None:
        """`portals`: of the two; by default on loopback."""
        name = f"pair-{next(_numbers)}"
        ceph.rbd("create", name, "--size", "64M")
        free = map(_free_portal, ("127.0.0.2", "127.0.0.3"))
        self.portals = dict(zip("ab", portals or free, strict=True))
        self.tables = {
            "server": {"ceph_conf": ceph.conf, "ceph_object": name, "web": False},
            "disks.disk": {"path": f"rbd:rbd/{name}"},
            f'targets."{TARGET}"': {"luns": {"0": "disk"}, "initiators": ["*"]},
            **{f"gateways.{name}": {"portals": [str(at)]} for name, at in self.portals.items()},
        }
        self._folder, self._closing = folder, closing

    def config(self, name: str) -> Path:
        return self._folder / name / "config.toml"

    def write_config(self, name: str) -> Path:
        config = self.config(name)
        config.parent.mkdir(exist_ok=True)
        config.write_text(toml_document(self.tables), encoding="utf-8")
        return config

    def start(self, name: str, *, prefix: Sequence[str] = (), source: Path | None = None) -> Child:
        """`source`: the checkout of the version that runs."""
        config = self.write_config(name)
        environment = {"PYISCSI_TARGET_GATEWAY": name, "PYTHONPATH": str(source or ROOT)}
        is_forked = not prefix and source is None
        command = ["serve", config] if is_forked else [*prefix, *serve_command(config)]
        gateway = Child(command, cwd=config.parent, env=environment, is_forked=is_forked)
        self._closing.callback(lambda: gateway.stop() if gateway.running else gateway.wait())
        return gateway

    def start_both(self, *, prefix: Sequence[str] = ()) -> tuple[Child, Child]:
        """The first one, which has the `prefix`, is active."""
        active = self.start("a", prefix=prefix)
        active.wait_for_line(ACTIVE)
        standby = self.start("b")
        standby.wait_for_line(STANDBY)
        return active, standby

    def connect(self, gateway: str, node: str = "host") -> Connecting:
        initiator = Initiator(f"iqn.2026-11.example.test:{node}")
        return Session.connect(self.portals[gateway], TARGET, initiator, timeout_s=PATIENCE_S)


async def write_until_lost(host: Session, data: bytes) -> None:
    with contextlib.suppress(ConnectionLost):
        while True:
            await host.write(0, 0, data)


class Cut:
    """Packets that are dropped during a `with` block. `rules`: which ones, for `ip rule`."""

    def __init__(self, *rules: str) -> None:
        self._rules = rules

    def __enter__(self) -> None:
        for rule in self._rules:
            run_tool(["ip", "rule", "add", "pref", "5", *rule.split(), "blackhole"])

    def __exit__(self, *error: object) -> None:
        for _ in self._rules:
            run_tool(["ip", "rule", "del", "pref", "5"])


def cut_from_cluster(ceph: CephCluster) -> Cut:
    """Of a gateway that was started with `as_user`."""
    monitor = re.search(r"mon_host = v2:127\.0\.0\.1:(\d+)", ceph.conf.read_text("utf-8"))
    assert monitor is not None
    user = f"uidrange {_USER}-{_USER} ipproto tcp dport"
    return Cut(f"{user} 6800-7300", f"{user} {monitor[1]}")


def cut_from_hosts(portal: Portal) -> Cut:
    return Cut(f"from {portal.host}", f"to {portal.host}")


def as_user() -> list[str]:
    """A command that starts a program as a user of its own."""
    rights = f"--inh-caps={_RIGHTS}", f"--ambient-caps={_RIGHTS}"
    return ["setpriv", f"--reuid={_USER}", *rights]


async def _lose_cluster(ceph: CephCluster, pair: Pair) -> None:
    """The active gateway still answers its hosts, so only the other one can tell it."""
    active, _ = pair.start_both(prefix=as_user())
    victim = await pair.connect("a", "victim")
    await victim.ready(0)
    writing = asyncio.create_task(write_until_lost(victim, block(0, 1)))
    with cut_from_cluster(ceph):
        async with pair.connect("b") as host:
            await host.ready(0)
            await host.write(0, 0, block(0, 2))
            await writing  # until the old one has dropped its hosts
            active.wait_for_line("event=replaced")
    active.wait_for_line(STANDBY)
    async with pair.connect("a") as host:
        await host.ready(0)
        assert await host.read(0, 0, 1) == block(0, 2)
    await victim.close()
    print("lost the cluster: the other gateway has the disks")


async def _lose_hosts(pair: Pair) -> None:
    """The active gateway still answers the other one. A host tries both until it gives up."""
    pair.tables["server"]["ping_interval_s"] = 0.5
    active, standby = pair.start_both()
    victim = await pair.connect("a")
    await victim.ready(0)
    with cut_from_hosts(pair.portals["a"]):
        async with asyncio.timeout(HOST_GIVES_UP_S):
            while not standby.matches(ACTIVE):
                with contextlib.suppress(ClientError):
                    async with pair.connect("b") as host:
                        await host.ready(0)
        active.wait_for_line(STANDBY)
    victim.drop()
    await victim.close()
    print("lost its hosts: the other gateway has the disks")


def own_network() -> None:
    """Let `Cut` work in a new network namespace."""
    for command in ("link set lo up", "rule add pref 10 lookup local", "rule del pref 0"):
        run_tool(["ip", *command.split()])


def _main() -> None:
    own_network()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "ceph").mkdir()
        with running_ceph(folder / "ceph") as ceph:
            for story in partial(_lose_cluster, ceph), _lose_hosts:
                with contextlib.ExitStack() as closing:
                    asyncio.run(story(Pair(ceph, folder, closing)))


if __name__ == "__main__":
    sys.exit(_main())
