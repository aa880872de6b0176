"""A cluster on a local drive, next to an NFS share that hangs. This runs inside the guest."""

import asyncio
import gc
import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

from click.testing import CliRunner
from stories import LOCAL, SHARE, TIMEOUT_S, Lab, new_directory

from pyiscsi_target.admin.jobs import scheduler
from pyiscsi_target.cli import main
from pyiscsi_target.client import Initiator, Reservations, ReservationType, Session
from pyiscsi_target.storage.images.snapshots import list_snapshots

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


@contextmanager
def hanging():
    nas = ["chroot", "/proc/1/root", "/nas"]
    subprocess.run([*nas, "hang_nfs"], check=True)
    try:
        yield
    finally:
        subprocess.run([*nas, "resume_nfs"], check=True)


class Cluster(Lab):
    def fail_over(self):
        """Let a second node take the disk from the first, and commit."""

        def node(name):
            initiator = Initiator(f"iqn.2026-11.example.test:{name}")
            return Session.connect(self._url.portal, self._url.target, initiator, timeout_s=60)

        async def run():
            async with node("a") as first, node("b") as second:
                for key, session in enumerate((first, second), start=1):
                    await session.ready(0)
                    await Reservations(session, 0).register_and_ignore(key)
                await Reservations(first, 0).reserve(1, TYPE)
                await Reservations(second, 0).preempt(2, 1, TYPE)
                await second.write(0, 1, bytes(512), fua=True)
                await Reservations(second, 0).clear(2)

        asyncio.run(run())

    def works(self):
        self.fail_over()
        self.write()
        for _ in range(2):  # the second run also deletes a snapshot
            self.run("schedule", "run", "hourly")

    def snapshots(self):
        return [snapshot.name for snapshot in list_snapshots(self.directory / "data.vhdx")]

    def refusal_to_delete(self, snapshot):
        message = self.run("disk", "delete-snapshot", snapshot, "data", status=1)
        assert SHARE in message, message
        assert snapshot in self.snapshots()
        return message

    def alerts(self):
        """Return the alerts that mention the share."""
        problems = json.loads(self.run("status", "--json"))["problems"]
        return [problem for problem in problems if SHARE in json.dumps(problem)]

    def wait_for(self, condition):
        end_s = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < end_s, self.run("status")
            time.sleep(5)

    def add_jobs(self):
        self.run("schedule", "add-snapshots", "hourly", "data", "--keep", 1)
        self.run("schedule", "add", "local", new_directory(LOCAL), "--keep", 1)


def backup_destination():
    scheduler._MINUTE_S = 4  # the server is a fork, so its jobs fail after two minutes
    lab, folder = Cluster(LOCAL), new_directory(SHARE)
    with lab.serving():
        lab.add_jobs()
        lab.run("settings", "change", "--set", f"backup_folder={folder}")
        lab.run("schedule", "add", "nas", folder / "nightly")
        lab.run("schedule", "run", "nas")
    with ExitStack() as servers:
        servers.enter_context(lab.serving())
        with hanging():
            assert "no progress" in lab.run("schedule", "run", "nas", status=1)
            assert lab.alerts()
            lab.works()
            lab.run("schedule", "run", "local")
            servers.close()
            servers.enter_context(lab.serving())
            lab.works()
            assert lab.alerts()
        os.statvfs(SHARE)  # waits until the client has reconnected
        lab.run("schedule", "run", "nas")
        assert not lab.alerts()


def golden_image():
    scheduler._MINUTE_S = 4
    lab, golden = Cluster(LOCAL), new_directory(SHARE) / "golden.vhdx"
    assert not CliRunner().invoke(main, f"disk create {golden} --size 2MiB").exit_code
    with lab.config.open("a") as config:
        config.write(f'[disks.vm]\npath = "vm.vhdx"\ndifferencing_of = "{golden}"\n')
    with ExitStack() as servers:
        servers.enter_context(lab.serving())
        lab.add_jobs()
        lab.run("schedule", "run", "local")
        with hanging():
            lab.works()
            lab.wait_for(lab.alerts)
            lab.run("disk", "resize", "data", "4MiB")
            assert 'disk "vm" is missing' in lab.run("schedule", "run", "local", status=1)
            servers.close()
            servers.enter_context(lab.serving())
            lab.works()
            lab.wait_for(lab.alerts)
        lab.wait_for(lambda: json.loads(lab.run("status", "--json"))["disks"][1]["ready"])
        lab.run("schedule", "run", "local")
        assert not lab.alerts()


def cluster_with_a_disk_on_the_share():
    """Return a stopped cluster that has the snapshot "monday", and the content of that snapshot."""
    lab, image = Cluster(LOCAL), new_directory(SHARE) / "archive.vhdx"
    with lab.serving():
        lab.run("disk", "attach", image, "--create", "--size", "2MiB", "--no-target")
        lab.run("schedule", "add-snapshots", "hourly", "data", "--keep", 1)
        monday = lab.write()
        lab.run("disk", "snapshot", "monday", "data")
    return lab, monday


def disk_on_the_share():
    lab, monday = cluster_with_a_disk_on_the_share()
    with ExitStack() as servers:
        with hanging():
            servers.enter_context(lab.serving())
            lab.fail_over()
            lab.run("disk", "restore", "monday", "data")
            assert lab.read() == monday
            lab.run("schedule", "run", "hourly")
            assert SHARE in lab.run("schedule", "run", "hourly", status=1)
            assert len(lab.snapshots()) == 3
            assert "hourly" in json.dumps(lab.alerts())
        lab.wait_for(lambda: json.loads(lab.run("status", "--json"))["disks"][1]["ready"])
        lab.run("schedule", "run", "hourly")
        assert len(lab.snapshots()) == 2
        assert not lab.alerts()

        latest = lab.write()
        with hanging():
            assert "umount --lazy" in lab.refusal_to_delete("monday")
            subprocess.run(["umount", "--lazy", SHARE], check=True)
            lab.run("disk", "delete-snapshot", "monday", "data")
            assert "monday" not in lab.snapshots()
            assert lab.read() == latest


def share_that_is_gone_for_good():
    lab, monday = cluster_with_a_disk_on_the_share()
    with lab.serving(), hanging():
        detach, give_up = re.findall("`pyiscsi-target (.*?)`", lab.refusal_to_delete("monday"))
        # This detaches the disk, but exits with 1, because its file cannot be closed.
        CliRunner().invoke(main, detach, catch_exceptions=False)
        result = CliRunner().invoke(main, give_up, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        lab.run("disk", "delete-snapshot", "monday", "data")
        assert not lab.snapshots()
        assert lab.read() == monday


if __name__ == "__main__":
    gc.disable()  # this saves time
    globals()[sys.argv[1]]()
