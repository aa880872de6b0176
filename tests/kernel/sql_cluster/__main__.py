"""`make demo-cluster`: a node of a PostgreSQL cluster loses power, and no commit is lost.

The cluster from examples/sql-cluster runs in two QEMU guests. Fails if a commit is missing.
"""

import contextlib
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from rich.console import Console

from scripts.deletion import temporary_directory
from tests.kernel.cards import connect
from tests.kernel.debian.image import make_disks
from tests.kernel.debian.machines import NODES, node, switch
from tests.kernel.guest import accelerator
from tests.kernel.sql_cluster.client import SQL_PASSWORD, Client
from tests.kernel.sql_cluster.picture import Picture
from tests.support.servers.server import ROOT, portals_of, serve_command
from tests.support.system.process import child

EXAMPLE = ROOT / "examples" / "sql-cluster"
CHAP_SECRET = "0123456789abcdef"  # of a target that only the demo can reach

PACKAGES = (
    *("corosync", "crmsh", "fence-agents", "open-iscsi", "pacemaker", "postgresql", "psmisc"),
    *("sbd", "sg3-utils"),
)
COMMITS = 25  # before the power-off, and again after it
START_TIMEOUT_S = 1200  # emulated, on a busy machine
QUORUM = "/dev/disk/by-path/ip-192.0.2.10:3260-iscsi-iqn.2026-11.lab.example:sql-lun-0"

# Forwards the example's target address to the server
_CABLE = """#!/bin/sh
read -r portal < "$0.portal" && exec socat -b 65536 - "TCP:$portal" 2>/dev/null
"""

START_PACEMAKER = (
    "systemctl start pacemaker"
    " || { journalctl --boot --no-pager --priority=notice | tail -n 60; exit 1; }"
)


@contextlib.contextmanager
def target(folder):
    """Serve the disks of the example's config, on a free port."""
    config = (EXAMPLE / "config.toml").read_text(encoding="utf-8")
    portals = 'portals = ["127.0.0.1:0"]\nadvertise = ["192.0.2.10:3260"]\nweb = false'
    config, changed = re.subn("^portals = .*", portals, config, flags=re.MULTILINE)
    assert changed == 1
    (folder / "config.toml").write_text(config, encoding="utf-8")
    (folder / "secrets").mkdir(mode=0o700)
    (folder / "secrets" / "nodes").write_text(CHAP_SECRET, encoding="utf-8")
    (folder / "secrets" / "nodes").chmod(0o600)
    with child(serve_command(folder / "config.toml"), cwd=folder) as process:
        process.wait_for_line(r"event=ready\b.* disks_not_ready=0")
        yield process


def cable(folder, portal):
    """The option of the network that connects the nodes to the target."""
    path = folder / "card0"
    path.write_text(_CABLE, encoding="utf-8")
    path.chmod(0o700)
    connect(folder, 0, portal)
    return f"guestfwd=tcp:192.0.2.10:3260-cmd:{path}"


def holder(server):
    """Return the node that holds the reservation of the data disk."""
    changes = server.matches(r"event=reservation_changed disk=data .*holder=\S*:(\w+)")
    return changes[-1][1] if changes else ""


def start_cluster(guests):
    guests["node1"].run(
        f"udevadm wait --timeout=300 {QUORUM} && sbd -d {QUORUM} -1 30 -4 60 create"
        f" && sbd -d {QUORUM} allocate node1 && sbd -d {QUORUM} allocate node2"
    )
    for script in [guest.start(START_PACEMAKER) for guest in guests.values()]:
        script.wait()


def wait_for(client, commits):
    end = time.monotonic() + START_TIMEOUT_S
    while client.acknowledged < commits:
        assert time.monotonic() < end, f"no {commits} commits in {START_TIMEOUT_S} s"
        time.sleep(0.5)


def run_demo(folder, picture):
    """Run the demo, and return whether all commits survived."""
    disks, served = folder / "nodes", folder / "target"
    disks.mkdir()
    served.mkdir()
    picture.say("Debian is set up as described in examples/sql-cluster")
    secrets = {"CHAP_SECRET": CHAP_SECRET, "SQL_PASSWORD": SQL_PASSWORD}
    make_disks(disks, Path(__file__).parent, PACKAGES, EXAMPLE, **secrets)
    (served / "disks").mkdir()
    (disks / "data.img").rename(served / "disks" / "data.img")
    how = accelerator(disks / "kernel")

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(target(served))
        picture.holder = partial(holder, server)
        port = stack.enter_context(switch(folder, 5432, cable(folder, portals_of(server)[0])))

        def switch_on(name):
            picture.power[name] = True
            return stack.enter_context(node(disks, folder, name, how))

        picture.say("Two nodes start" + (", emulated" if how == "tcg" else ""))
        with ThreadPoolExecutor() as pool:
            guests = dict(zip(NODES, pool.map(switch_on, NODES), strict=True))
        picture.say("Pacemaker starts, and then the database")
        start_cluster(guests)

        client = picture.client = Client(port)
        committing = threading.Thread(target=client.run)
        committing.start()
        stack.callback(committing.join)
        stack.callback(client.stop)
        wait_for(client, COMMITS)

        primary = next(
            name for name in NODES if "192.0.2.20/" in guests[name].run("ip -brief address")
        )
        guests[primary].console.kill()
        picture.power[primary] = False
        known = client.acknowledged
        picture.say(f"{primary} is powered off after {known} commits")
        wait_for(client, known + COMMITS)
        picture.say(
            f"The other node has the database; the client waited {client.longest_gap_s:.0f} s"
        )
        client.stop()
        committing.join()
        missing = client.missing()

    if missing:
        picture.say(f"MISSING: {sorted(missing)} of {client.acknowledged} commits")
    else:
        picture.say(f"All {client.acknowledged} commits are there")
    return not missing


if __name__ == "__main__":
    with (
        contextlib.suppress(KeyboardInterrupt),
        temporary_directory(prefix="sql-cluster-") as temporary,
        Picture(Console(), NODES) as shown,
    ):
        sys.exit(0 if run_demo(Path(temporary), shown) else 1)
    sys.exit(130)  # interrupted
