"""No operator action touches a file on the server's event loop.

Any call on a file can wait for its storage, even `stat` or `close`, and would then stall every
disk. The server runs in the test's thread, which strace observes, and the action in another one.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.all import ACTIONS, action_of
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.control import Json, ask
from pyiscsi_target.admin.schedule import process
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from pyiscsi_target.storage.file import file_system
from pyiscsi_target.util.errors import ExpectedError
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, reserve_out
from tests.support.servers.live import MIB, Live, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.fake_devices import FakeDevices
from tests.support.system.strace import traced_system_calls

NODE = "iqn.2026-11.example.test:node2"
DISKS = {
    f"{kind}-{suffix}": f"{kind}/disk.{suffix}"
    for kind in ("local", "remote")
    for suffix in ("img", "vhd", "vhdx")
}
SOME_DISKS = ("local-img", "remote-vhdx")  # for actions that treat all formats alike

# The data path reads and writes a local image inline if that cannot wait, and checks its length.
# On a remote file system, it makes no such call.
INLINE_IO = re.compile(r"(preadv2?|pwritev2?|pwrite64|lseek|fstat|newfstatat|statx)\(\d+<local/")
SOCKET_CALL = re.compile(r"\w+\(\d+<socket:")  # shows the path of the control socket


@dataclass
class Lab:
    live: Live
    directory: Path
    devices: FakeDevices
    monkeypatch: pytest.MonkeyPatch

    async def run(self, action: str, *, dry_run: bool = False, **fields: object) -> None:
        context = ActionContext(self.directory / "config.toml", dry_run=dry_run)
        outcome = await asyncio.to_thread(action_of({"action": action, **fields}).run, context)
        assert not outcome.errors or outcome.result.get("conclusion") == "unproven"  # disk in use

    async def ask(self, request: str, **arguments: object) -> Json:
        return await asyncio.to_thread(ask, self.directory / "state", request, **arguments)

    @property
    def destination(self) -> str:
        return str(self.directory / "backups")


Fields = dict[str, object]
Case = Callable[[Lab], Awaitable[list[Fields]]]
"""Prepares the server for an action, and returns the fields of each request to trace."""


def requests(*fields: Fields, after: Fields | None = None) -> Case:
    async def prepare(lab):
        if after is not None:
            await lab.run(**after)
        return list(fields)

    return prepare


def after_backup(*fields: Fields) -> Case:
    async def prepare(lab):
        await lab.run("backup", folder=lab.destination)
        return [{"folder": lab.destination, **one} for one in fields]

    return prepare


async def two_backups(lab):
    return [{"folder": lab.destination, "keep": 1}] * 2


async def oldest_backup(lab):
    for _ in range(2):
        await lab.run("backup", folder=lab.destination)
    return [{"folder": str(min(lab.directory.glob("backups/2*")))}]


async def new_job(lab):
    return [{"name": "nightly", "folder": lab.destination}]


async def existing_job(lab):
    await lab.run("add-backup-job", name="nightly", folder=lab.destination)
    return [{"name": "nightly"}]


async def changed_job(lab):
    return [{**fields, "keep": 3} for fields in await existing_job(lab)]


async def running_job(lab):
    # This worker reads its input until it is killed, so the job cannot finish first.
    lab.monkeypatch.setattr(process, "_WORKER", "json.tool")
    jobs = await existing_job(lab)
    await lab.ask("run_backup_job", name="nightly")
    return jobs


async def denied_login(lab):
    with pytest.raises(LoginRefused):
        await Session.connect(Portal(*lab.live.address()), TARGET, Initiator(NODE))
    return [{"initiator": NODE}]


async def replaced_device(lab):
    path = lab.directory / "local" / "device"
    lab.devices.plug(path, lab.devices.add("sda", device__wwid="naa.5a"))
    await lab.run("attach", image=str(path), name="device", format="raw")
    path.unlink()
    lab.devices.plug(path, lab.devices.add("sdb", device__wwid="naa.5b"))
    return [{"disk": "device", "force": True}]


SNAPSHOT: Fields = {"snapshot": "monday", "disk": list(DISKS)}
TAKE_SNAPSHOT: Fields = {"action": "snapshot", **SNAPSHOT}
CASES: dict[str, Case] = {
    "restore": requests({**SNAPSHOT, "force": True}, after=TAKE_SNAPSHOT),
    "snapshot": requests(SNAPSHOT),
    "delete-snapshot": requests(SNAPSHOT, after=TAKE_SNAPSHOT),
    "create-disk": requests({"name": "new", "size": "8MiB"}),
    "attach": requests({"image": "new.img", "size": "8MiB"}),
    "grow": requests(*({"disk": disk, "size": "16MiB"} for disk in DISKS)),
    "clone": requests(*({"disk": disk, "name": f"{disk}-copy"} for disk in SOME_DISKS)),
    "rename": requests({"disk": "local-img", "name": "new"}),
    "detach": requests(*({"disk": disk, "force": True} for disk in DISKS)),
    "delete-image": requests(
        {"name": "local-vhdx", "confirm": "local-vhdx"},
        after={"action": "detach", "disk": "local-vhdx", "force": True},
    ),
    "reload": requests({}),
    "validate": requests({}),
    "accept-device": replaced_device,
    "allow": requests({"initiators": [NODE]}),
    "admit": requests({"initiator": NODE}),
    "deny": requests({"initiator": INITIATOR}),
    "dismiss": denied_login,
    "free": requests({"initiator": INITIATOR}),
    "password": requests({}),
    "add-target": requests({"name": "other"}),
    "disable-target": requests({"name": TARGET, "force": True}),
    "enable-target": requests(
        {"name": TARGET}, after={"action": "disable-target", "name": TARGET, "force": True}
    ),
    "remove-target": requests({"name": TARGET, "force": True}),
    "backup": two_backups,
    "verify-backups": after_backup({}),
    "restore-disk": after_backup(*({"disk": disk, "force": True} for disk in SOME_DISKS)),
    "delete-backup": oldest_backup,
    "forget-destination": after_backup({}),
    "add-backup-job": new_job,
    "change-backup-job": changed_job,
    "run-backup-job": existing_job,
    "cancel-backup-job": running_job,
    "remove-backup-job": existing_job,
}
REJECTED_WHILE_RUNNING = {"rename"}
NAMES = [action.model_fields["action"].default for action in ACTIONS]


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    """A server with a disk of each format. An initiator has written to each and has registered."""
    real_type = file_system.file_system_type

    def type_of(fd):
        is_remote = Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(tmp_path / "remote")
        return file_system.NFS if is_remote else real_type(fd)

    monkeypatch.setattr(file_system, "file_system_type", type_of)
    devices = FakeDevices(tmp_path, monkeypatch)
    disks = {name: {"path": path, "size": 2 * MIB} for name, path in DISKS.items()}
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": [INITIATOR]}})
    async with serving(config, tmp_path) as live:
        async with Session.connect(Portal(*live.address()), TARGET, Initiator(INITIATOR)) as host:
            for lun in range(len(DISKS)):
                await host.ready(lun)
                for fua in (True, False):
                    await host.write(lun, 0, b"data" * 1024, fua=fua)
        peer = await live.log_in()
        await reserve_out(peer, REGISTER, 0, 1)
        await peer.log_out()
        yield Lab(live, tmp_path, devices, monkeypatch)


@contextmanager
def no_file_calls(directory: Path):
    """Fail if this thread touches anything in the directory during the block."""
    with traced_system_calls() as calls:
        yield
        os.access(directory / "end-of-trace", os.F_OK)
    ours = (call.replace(f"{directory}/", "") for call in calls if str(directory) in call)
    found = [call for call in ours if not INLINE_IO.match(call) and not SOCKET_CALL.match(call)]
    unexpected = [call for call in found if "end-of-trace" not in call]
    assert unexpected != found, "the trace is incomplete"
    if unexpected:
        pytest.fail("\n".join(["calls on the event loop:", *unexpected]), pytrace=False)


def test_every_action_has_a_case():
    assert CASES.keys() == set(NAMES)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("action", sorted(NAMES, key=lambda name: name != "restore"))
async def test_action_touches_no_file_on_the_event_loop(lab, action):
    to_trace = await CASES[action](lab)
    with no_file_calls(lab.directory):
        for fields in to_trace:
            if action in REJECTED_WHILE_RUNNING:
                with pytest.raises(ExpectedError):
                    await lab.run(action, **fields)
            else:
                await lab.run(action, **fields, dry_run=True)
                await lab.run(action, **fields)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["read_only = true", "write_cache = false"])
async def test_reload_touches_no_file_on_the_event_loop(lab, change):
    config = lab.directory / "config.toml"
    config.write_text(re.sub(r"(?m)^\[disks\..*$", rf"\g<0>\n{change}", config.read_text()))
    with no_file_calls(lab.directory):
        response = await lab.ask("reload", config=str(config), force=True)
    assert response["applied"], response


@pytest.mark.slow
async def test_monitoring_touches_no_file_on_the_event_loop(lab):
    await lab.run("backup", folder=lab.destination)
    with no_file_calls(lab.directory):
        for request in ("status", "live", "events", "metrics", "reservations", "refused_logins"):
            await lab.ask(request)
        await lab.ask("connect", target=TARGET)
