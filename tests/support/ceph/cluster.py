"""Run a real Ceph cluster as any user, with a monitor and an OSD but no manager.

The pool `rbd` exists once the cluster has started. All ports are on loopback.
"""

import contextlib
import socket
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.system.process import Child, run_tool, tool

_CONF = """
[global]
fsid = {fsid}
mon_host = v2:127.0.0.1:{port}
auth_cluster_required = {auth}
auth_service_required = {auth}
auth_client_required = {auth}
keyring = {folder}/keyring
osd_pool_default_size = {copies}
# Copies may be on one machine.
osd_crush_chooseleaf_type = 0
log_file =
run_dir = {folder}
admin_socket =
[mon]
public_addrv = v2:127.0.0.1:{port}
mon_data = {folder}/mon
mon_allow_pool_size_one = true
mon_allow_pool_delete = true
mon_data_avail_crit = 1
mon_data_avail_warn = 1
osd_pool_default_pg_autoscale_mode = off
# By default, the monitor waits a second for more before it applies a change.
paxos_propose_interval = 0.02
paxos_min_wait = 0.01
[osd]
public_addr = 127.0.0.1
osd_data = {folder}/osd$id
osd_objectstore = {store}
memstore_device_bytes = 4G
bluestore_block_size = 10G
bluestore_cache_autotune = false
bluestore_cache_size = 64M
"""


class CephCluster:
    """A running cluster. `conf` is its ceph.conf, and `osd` is the OSD that was started last."""

    def __init__(
        self,
        folder: Path,
        *,
        store: str = "memstore",
        has_keys: bool = False,
        osds: int = 1,
        copies: int = 1,
        monitor_prefix: Sequence[str] = (),
    ) -> None:
        """Start a cluster. With `memstore`, a stopped OSD loses its data; `bluestore` is slower.

        `has_keys` enables cephx, with the keys in `folder`/keyring. `copies` is the number of
        replicas, each on its own OSD. `monitor_prefix` goes before the monitor's command.
        """
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.conf = folder / "ceph.conf"
        auth = "cephx" if has_keys else "none"
        text = _CONF.format(
            fsid=uuid.uuid4(), port=port, folder=folder, store=store, auth=auth, copies=copies
        )
        self.conf.write_text(text, encoding="utf-8")
        self._running = contextlib.ExitStack()
        with contextlib.ExitStack() as undo:
            undo.callback(self.stop)
            if has_keys:
                self._add_first_key("mon.", "--create-keyring")
                self._add_first_key("client.admin")
            keyring = ("--keyring", f"{folder}/keyring") if has_keys else ()
            self._run("ceph-mon", "-i", "a", "--mkfs", *keyring)
            self.monitor = self._start("ceph-mon", "-i", "a", prefix=monitor_prefix)
            for number in range(osds):
                self._add_osd(number, has_key=has_keys)
            self.ceph("osd", "pool", "create", "rbd", "8")
            self.rbd("pool", "init", "rbd")
            undo.pop_all()

    def _add_osd(self, number: int, *, has_key: bool) -> None:
        identity = str(uuid.uuid4())
        self.ceph("osd", "new", identity, str(number))
        if has_key:
            self.add_user(f"osd.{number}", mon="allow profile osd", osd="allow *")
        self.conf.with_name(f"osd{number}").mkdir()
        self._run("ceph-osd", "-i", str(number), "--mkfs", "--osd-uuid", identity)
        self.start_osd(number)

    def _add_first_key(self, name: str, *options: str) -> None:
        rights = ("--cap", "mon", "allow *", "--cap", "osd", "allow *")
        keyring = self.conf.with_name("keyring")
        run_tool(["ceph-authtool", keyring, "--gen-key", "-n", name, *rights, *options])

    def add_user(self, name: str, *, mon: str, osd: str) -> None:
        """Create a key with these capabilities."""
        key = self.ceph("auth", "get-or-create", name, "mon", mon, "osd", osd)
        with self.conf.with_name("keyring").open("a") as keyring:
            keyring.write(key)

    def _run(self, program: str, *arguments: str) -> str:
        return run_tool([program, "-c", self.conf, *arguments]).stdout

    def _start(self, program: str, *arguments: str, prefix: Sequence[str] = ()) -> Child:
        # If the tests are killed, the cluster is killed too.
        command = [tool("setpriv"), "--pdeathsig", "KILL", *prefix, tool(program)]
        process = Child([*command, "-f", "-c", self.conf, *arguments], merge=True)
        self._running.callback(lambda: process.stop() if process.running else process.wait())
        return process

    def start_osd(self, number: int = 0) -> None:
        self.osd = self._start("ceph-osd", "-i", str(number))

    def ceph(self, *arguments: str) -> str:
        return self._run("ceph", *arguments)

    def rbd(self, *arguments: str) -> str:
        return self._run("rbd", *arguments)

    def stop(self) -> None:
        """Stop the cluster. The OSD stops first, because it notifies the monitor."""
        self._running.close()


@contextlib.contextmanager
def running_ceph(folder: Path, **options: Any) -> Iterator[CephCluster]:
    """Run a `CephCluster` during the block, or skip the test if Ceph is not installed."""
    for program in ("ceph-mon", "ceph-osd", "ceph", "rbd"):
        tool(program)
    cluster = CephCluster(folder, **options)
    try:
        yield cluster
    finally:
        cluster.stop()
