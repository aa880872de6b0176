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
from tests.hung_share.lab import DISKS_ON_SHARE, fill_share, lab_in, write_config
from tests.hung_share.share import Gate
from tests.hung_share.stories import STORIES, lines_of, require_status, run
from tests.privileges.commands import all_commands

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


def test_every_command_is_in_a_story():
    lines = [f"{line.removeprefix('! ')} " for line in lines_of("".join(STORIES.values()))]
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


@pytest.mark.slow(after=1)
@pytest.mark.timeout(600)  # each request waits for several processes, which a busy machine delays
@pytest.mark.parametrize("story", STORIES)
async def test_node_commits_between_all_requests_to_the_share(tmp_path, monkeypatch, story):
    with lab_in(tmp_path) as lab:
        monkeypatch.setenv("PYISCSI_TARGET_CONFIG", str(lab.config))
        async with lab.serving() as (live, node):
            gate = gate_for(lab, live, node, monkeypatch)
            async with gate.closed():
                for line in lines_of(STORIES[story]):
                    require_status(line, await run(lab, line))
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
