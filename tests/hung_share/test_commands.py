"""No command touches a share on the event loop, or while a disk on another drive is paused."""

import re
import threading
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

from pyiscsi_target.admin.control.messages import on_progress
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.tables.section import Section
from pyiscsi_target.disks.disk import ServedDisk
from pyiscsi_target.util.threads import run_in_thread
from tests.hung_share import share
from tests.hung_share.lab import DISKS_ON_SHARE, OTHER, fill_share, lab_in, write_config
from tests.hung_share.share import Gate
from tests.privileges.commands import all_commands
from tests.support.frontends.commands import command
from tests.support.servers.recipients import shared_webhook
from tests.support.servers.server import TARGET

NODE2 = "iqn.2026-11.example.test:node2"

# Each story runs on a new lab. A line that starts with "!" is rejected, or reports a problem.
STORIES = {
    "first snapshot": """
        disk snapshot monday data quorum
    """,
    "snapshots": """
        disk snapshot monday
        disk snapshots data
        disk change-snapshot monday data --description text
        disk resize data 4MiB
        disk restore monday quorum --alone --force
        disk clone data copy --snapshot monday --no-target
        disk delete-snapshot monday data first vm
        schedule run hourly
        schedule run hourly
    """,
    "disks": f"""
        disk list
        disk add new 2MiB --target {TARGET}
        disk unmap new --force
        disk map new --target {OTHER}
        disk describe data text
        disk change data --set max_iops=1000000
        ! disk rename new renamed
        ! disk new-identity new
        disk detach new
        disk delete-image new --confirm new
        disk attach SHARE/images/more.vhdx --create --size 2MiB --no-target
        disk detach more
        disk change-disc dvd --image SHARE/images/second.iso
        ! disk accept-device data
        disk rescue data
        disk info data
        disk create LAB/disks/base.vhdx --size 2MiB
        disk create LAB/disks/child.vhdx --parent LAB/disks/base.vhdx
        disk check LAB/disks/child.vhdx
        disk convert LAB/disks/child.vhdx LAB/export.img
        disk merge LAB/disks/child.vhdx
        disk repair LAB/disks/base.vhdx
        disk compact LAB/disks/base.vhdx
    """,
    "backups": """
        backup SHARE/backups/manual --disk data --disk quorum
        schedule run remote
        backups list
        backups verify SHARE/backups/manual
        backups restore SHARE/backups/manual quorum --alone --force
        backups restore SHARE/backups/manual data --as-copy --name copy
        restore SHARE/backups/manual LAB/../restored --as-copy --yes
        ! backups restore-server SHARE/backups/manual
        ! backups restore-identity
        ! backups accept SHARE/backups/manual
        backups delete BACKUP
        backups forget SHARE/backups/manual
        schedule list
        schedule add second SHARE/backups/second
        schedule change second --keep 3
        ! schedule cancel second
        schedule remove second
        schedule add-snapshots daily data
    """,
    "server": f"""
        check
        reload
        status
        health
        events
        ! web
        report --output LAB/report.zip
        reservations
        settings list
        settings change --set parent_folders=SHARE/golden
        target list
        target add third
        target change third --alias text
        target disable {OTHER}
        target enable {OTHER}
        target secret --target {OTHER}
        target remove third
        portal list
        portal disable 127.0.0.2
        portal enable 127.0.0.2
        allow {NODE2} --target {TARGET}
        deny {NODE2} --target {TARGET}
        initiator list
        ! initiator dismiss {NODE2}
        notification list
        notification add second --service webhook --stdin
        notification change second --stdin
        notify
        notification remove second
        fault add --latency 1ms --disk quorum
        fault list
        fault clear
        fault freeze --for 1s --initiator {NODE2}
        fault drop --initiator {NODE2}
        fault corrupt --initiator {NODE2}
        ! move
    """,
}

NOT_RUN = {
    "ends the node's session": ["stop"],
    "runs until it is interrupted": ["trace"],
    "is only an initiator": ["validate", "bench"],
    "uses no running server": [
        *("serve", "init", "demo failover", "help", "powershell", "systemd", "install"),
        *("uninstall", "service install", "service uninstall", "service run"),
    ],
}
NOT_ON_SHARE = {"ServerConfig.state_dir": "every disk needs it"}


def lines_of(story):
    return [line.strip() for line in STORIES[story].strip().splitlines()]


def test_every_command_is_in_a_story():
    lines = [f"{line.removeprefix('! ')} " for story in STORIES for line in lines_of(story)]
    run = {name for name in all_commands() if any(line.startswith(f"{name} ") for line in lines)}
    assert set(all_commands()) - run == {name for names in NOT_RUN.values() for name in names}


def keys_below(directory, value):
    """Yield the keys of a loaded config whose values are paths in a directory."""
    if isinstance(value, BaseModel):
        for name, item in value:
            items = item.values() if isinstance(item, dict) else [item]
            for part in item if isinstance(item, tuple) else items:
                if str(getattr(part, "path", part)).startswith(str(directory)):
                    yield f"{type(value).__name__}.{name}"
                yield from keys_below(directory, part)


def path_keys(model):
    for name, field in model.model_fields.items():
        if re.search(r"Path\b|\.Secret\b|_read_disk_path|_resolve_program", repr(field)):
            yield f"{model.__name__}.{name}"
    for subclass in model.__subclasses__():
        yield from path_keys(subclass)


def test_every_path_key_leads_to_the_share(tmp_path):
    fill_share(tmp_path / "share")
    config = load_config(write_config(tmp_path, tmp_path / "share", tmp_path / "share/secrets"))
    assert {*path_keys(Section)} - {*keys_below(tmp_path / "share", config)} == {*NOT_ON_SHARE}


def gate_for(lab, live, node, monkeypatch):
    disks, loop_thread = live.app._disks.by_name, threading.get_native_id()
    started_in_pause, start = set(), threading.Thread.start
    exchanging, exchange = set(), ServedDisk.exchange

    def is_paused():
        return any(disks[name].unit.tasks.quiesces for name in ("data", "quorum"))

    def start_and_note(thread):
        # Only requests have `on_progress`. The monitors' threads run during a pause by chance.
        if is_paused() and on_progress.get() is not None:
            started_in_pause.add(thread)
        start(thread)

    async def exchange_and_note(disk, *arguments, **options):
        exchanging.add(disk.name)
        try:
            await exchange(disk, *arguments, **options)
        finally:
            exchanging.remove(disk.name)

    def is_own_work(request):
        """Return whether it may be part of the flush or the snapshot of a disk on the share."""
        is_flush = any(
            thread.native_id == request.thread and thread.name.startswith(f"store {lab.mounted}")
            for thread in threading.enumerate()
        )
        is_snapshot = not exchanging.isdisjoint(DISKS_ON_SHARE)
        return request.thread != loop_thread and (is_flush or is_snapshot)

    def is_known_to_block(request):
        in_pause = [thread.native_id for thread in [*started_in_pause] if thread.is_alive()]
        return request.thread == loop_thread or (is_paused() and request.thread in in_pause)

    monkeypatch.setattr(threading.Thread, "start", start_and_note)
    monkeypatch.setattr(ServedDisk, "exchange", exchange_and_note)
    return Gate(lab.share, node, is_own_work, is_known_to_block)


async def run(lab, line):
    text = line.removeprefix("! ")
    if "BACKUP" in text:
        backup = min(lab.directory.parent.glob("nas/backups/manual/2*"))
        text = text.replace("BACKUP", f"SHARE/backups/manual/{backup.name}")
    words = [
        word.replace("SHARE", str(lab.mounted)).replace("LAB", str(lab.directory))
        for word in text.split()
    ]
    result = await command(*words, stdin=f"http://127.0.0.1:{shared_webhook().port}/second\n")
    assert (result.exit_code != 0) == line.startswith("!"), (line, result.output, result.exception)


@pytest.mark.slow(after=1)
@pytest.mark.timeout(600)  # each request waits for several processes, which a busy machine delays
@pytest.mark.parametrize("story", STORIES)
async def test_node_commits_between_all_requests_to_the_share(tmp_path, monkeypatch, story):
    with lab_in(tmp_path) as lab:
        monkeypatch.setenv("PYISCSI_TARGET_CONFIG", str(lab.config))
        async with lab.serving() as (live, node):
            gate = gate_for(lab, live, node, monkeypatch)
            async with gate.closed():
                for line in lines_of(story):
                    await run(lab, line)
                    assert not gate.blocked, "\n".join([line, *gate.blocked[:3]])
            assert gate.requests


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("where", ["on the event loop", "in a pause", "outside of a request"])
async def test_gate_reports_a_request_that_blocks_the_node(tmp_path, monkeypatch, where):
    with lab_in(tmp_path) as lab:
        async with lab.serving() as (live, node):
            gate = gate_for(lab, live, node, monkeypatch)
            look = (lab.mounted / "mistake").exists
            if where == "outside of a request":
                monkeypatch.setattr(share, "PATIENCE_S", 0.5)
            async with gate.closed():
                if where == "on the event loop":
                    look()
                else:
                    in_request = on_progress.set(Mock() if where == "in a pause" else None)
                    with live.app._units["data"].tasks.paused(), in_request:
                        await run_in_thread(look)
    assert any(text.startswith("lookup mistake") for text in gate.blocked)
