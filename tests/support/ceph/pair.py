"""Two gateway processes that share one Ceph disk.

`python -m tests.support.ceph.pair` isolates the active gateway, first only from the cluster and
then only from its hosts. Run it as root under `unshare --net`.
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

_USER = 1234  # the user whose packets to the cluster are dropped
_CAPABILITIES = "+dac_override,+dac_read_search,+fowner,+chown"
_numbers = count()


def block(number: int, version: int) -> bytes:
    """Return a block that is labeled with its number and version."""
    return (b"%d %d " % (number, version)).ljust(512, b".")


def _free_portal(address: str) -> Portal:
    """Return a free portal. Avoid 127.0.0.1, whose ports other programs may take meanwhile."""
    with socket.create_server((address, 0)) as probe:
        return Portal(address, int(probe.getsockname()[1]))


class Pair:
    """Two gateways, "a" and "b". `tables` is their shared config."""

    def __init__(
        self,
        ceph: CephCluster,
        folder: Path,
        closing: contextlib.ExitStack,
        portals: Sequence[Portal] = (),
    ) -> None:
        """Create the disk. `portals` has one portal per gateway, by default on loopback."""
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
        """Start a gateway, from the checkout `source` if one is given."""
        config = self.write_config(name)
        environment = {"PYISCSI_TARGET_GATEWAY": name, "PYTHONPATH": str(source or ROOT)}
        is_forked = not prefix and source is None
        command = ["serve", config] if is_forked else [*prefix, *serve_command(config)]
        gateway = Child(command, cwd=config.parent, env=environment, is_forked=is_forked)
        self._closing.callback(lambda: gateway.stop() if gateway.running else gateway.wait())
        return gateway

    def start_both(self, *, prefix: Sequence[str] = ()) -> tuple[Child, Child]:
        """Start the active gateway, with `prefix`, and then the standby."""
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
    """Drops the packets that match the `ip rule` selectors during a `with` block."""

    def __init__(self, *rules: str) -> None:
        self._rules = rules

    def __enter__(self) -> None:
        for rule in self._rules:
            run_tool(["ip", "rule", "add", "pref", "5", *rule.split(), "blackhole"])

    def __exit__(self, *error: object) -> None:
        for _ in self._rules:
            run_tool(["ip", "rule", "del", "pref", "5"])


def cut_from_cluster(ceph: CephCluster) -> Cut:
    """Isolate a gateway that was started with `as_user` from the cluster."""
    monitor = re.search(r"mon_host = v2:127\.0\.0\.1:(\d+)", ceph.conf.read_text("utf-8"))
    assert monitor is not None
    user = f"uidrange {_USER}-{_USER} ipproto tcp dport"
    return Cut(f"{user} 6800-7300", f"{user} {monitor[1]}")


def cut_from_hosts(portal: Portal) -> Cut:
    return Cut(f"from {portal.host}", f"to {portal.host}")


def as_user() -> list[str]:
    """Return a command prefix that runs a program as a dedicated user."""
    capabilities = f"--inh-caps={_CAPABILITIES}", f"--ambient-caps={_CAPABILITIES}"
    return ["setpriv", f"--reuid={_USER}", *capabilities]


async def _lose_cluster(ceph: CephCluster, pair: Pair) -> None:
    """The active gateway still serves its hosts, so only the other one can make it step down."""
    active, _ = pair.start_both(prefix=as_user())
    victim = await pair.connect("a", "victim")
    await victim.ready(0)
    writing = asyncio.create_task(write_until_lost(victim, block(0, 1)))
    with cut_from_cluster(ceph):
        async with pair.connect("b") as host:
            await host.ready(0)
            await host.write(0, 0, block(0, 2))
            await writing  # until the old gateway has dropped its hosts
            active.wait_for_line("event=replaced")
    active.wait_for_line(STANDBY)
    async with pair.connect("a") as host:
        await host.ready(0)
        assert await host.read(0, 0, 1) == block(0, 2)
    await victim.close()
    print("lost the cluster: the other gateway has the disks")


async def _lose_hosts(pair: Pair) -> None:
    """The active gateway still responds to the other one. A host tries both until it times out."""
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


def network_namespace() -> None:
    """Set up routing in a new network namespace, so that `Cut` works."""
    for command in ("link set lo up", "rule add pref 10 lookup local", "rule del pref 0"):
        run_tool(["ip", *command.split()])


def _main() -> None:
    network_namespace()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "ceph").mkdir()
        with running_ceph(folder / "ceph") as ceph:
            for scenario in partial(_lose_cluster, ceph), _lose_hosts:
                with contextlib.ExitStack() as closing:
                    asyncio.run(scenario(Pair(ceph, folder, closing)))


if __name__ == "__main__":
    sys.exit(_main())
