"""Rules that apply to every action, through the web UI and through the CLI."""

import asyncio
import re
import shlex
from collections.abc import Mapping
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.actions.all import ACTIONS, action_of
from pyiscsi_target.cli import main
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from tests.support.frontends.action_cases import (
    CONFIG,
    NODE,
    OTHER,
    SCENARIOS,
    Effect,
    LocalLab,
    Step,
)
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

DISKS: Mapping[str, Mapping[str, Any]] = {
    "data": {"path": "data.vhdx", "size": 8 * MIB},
    "raw": {"path": "disks/raw.img", "size": MIB},
    "memory": {"path": "ram:", "size": MIB},
}


def config(**more):
    return {"disks": DISKS, "targets": {TARGET: {"initiators": [INITIATOR]}}, **more}


async def run(line, *more, stdin=None):
    """Run a command line that the web UI shows."""
    program, *words = shlex.split(line)
    assert program == "pyiscsi-target"
    return await asyncio.to_thread(CliRunner().invoke, main, [*words, *more], stdin)


def state_of(page):
    """Return everything that an action can change."""
    folder, units = page.config.parent, page.live.app._units
    files = {path.relative_to(folder) for path in folder.rglob("*") if "state" not in str(path)}
    disks = {name: (unit.store.size_bytes, unit.reservations) for name, unit in units.items()}
    return page.config.read_text().replace(str(folder), "FOLDER"), files, disks


SNAPSHOT = {"action": "snapshot", "disk": "data", "snapshot": "a"}
PASSWORD = {"action": "password"}
SNAPSHOT_ADVICE = re.compile(r"\n.* now needs .*")  # a command prints it only on a terminal
DIFFERENT_OUTPUT = {"validate", "reload", "run-backup-job"}  # the commands print a full report
DIFFERENT_OUTPUT |= {"remove-backup-job", "password"}  # a hint names either a command or a control


def test_every_action_is_in_a_scenario():
    steps = [step for steps in SCENARIOS.values() for step in steps if isinstance(step, Step)]
    assert {step.action for step in steps} == {
        one.model_fields["action"].default for one in ACTIONS
    }


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("scenario", [name for name in SCENARIOS if name != "devices"])
async def test_web_ui_and_cli_have_the_same_effect(tmp_path, monkeypatch, scenario):
    """Their previews also match, and change nothing. Only one server can have fake devices."""
    by_page, by_command = tmp_path / "page", tmp_path / "command"
    by_page.mkdir()
    by_command.mkdir()
    async with (
        serving_web_api(by_page, **CONFIG) as page,
        serving_web_api(by_command, **CONFIG) as other,
    ):
        lab = LocalLab(page.live, by_page, monkeypatch)
        twin = LocalLab(other.live, by_command, monkeypatch)
        twin_steps = twin.steps(scenario)
        async for request, effect in lab.steps(scenario):
            twin_request, _ = await anext(twin_steps)
            if effect is Effect.REJECTED:
                await page.refused(**request)
                continue
            before = await lab.state()
            preview = await page.preview(**request)
            line = (await other.preview(**twin_request))["command"]
            if request["action"] != "validate":  # its command has no --dry-run
                planned = await run(line, "--dry-run", stdin=request.get("url"))
                assert not planned.exit_code, planned.output
                for change in preview["changes"]:
                    expected = lab.portable(f"{change['what']} will be {change['action']} ")
                    assert expected in twin.portable(" ".join(planned.stdout.split())) + " "
            assert await lab.state() == await twin.state() == before, request
            done = await page.do(preview, wait_s=60)
            result = await run(line, stdin=request.get("url"))
            assert done["command"] == preview["command"]
            assert result.exit_code == bool(done["errors"]), result.output
            assert not done["errors"] or done["result"]["conclusion"] == "unproven"  # disk in use
            if request["action"] not in DIFFERENT_OUTPUT:
                text = SNAPSHOT_ADVICE.sub("", done["text"])
                assert twin.portable(result.stdout).endswith(lab.portable(f"{text}\n"))
            after = await lab.settled_state()
            assert after == await twin.state(), request
            assert after != before or effect is not Effect.VISIBLE, request


REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"action": "grow", "disk": "data", "size": "a lot"}, "'a lot' is not a size"),
    ({"action": "grow", "disk": "data", "size": str(9 * MIB + 1)}, "a multiple of 512 bytes"),
    ({"action": "grow", "disk": "fixed", "size": "2 MiB"}, "is read-only"),
    ({"action": "grow", "disk": "memory", "size": "2 MiB"}, "disks.memory: a RAM disk cannot"),
    ({"action": "grow", "disk": "dota", "size": "2 MiB"}, "no such disk; the config has: data"),
    ({"action": "admit", "initiator": "*"}, "'*' is not an iSCSI name"),
    ({"action": "admit", "initiator": "iqn.*"}, "'iqn.*' is not a valid iSCSI name"),
    ({"action": "admit", "initiator": "0.0.0.0/0"}, "is not an iSCSI name"),
    ({"action": "admit", "initiator": NODE, "target": "iqn.x"}, "no such target"),
    (
        {"action": "deny", "initiator": "192.0.2.7"},
        f"'192.0.2.7'; its entries are: {INITIATOR}",
    ),
    ({"action": "free", "initiator": NODE}, "is not registered on any disk"),
    ({**SNAPSHOT, "snapshot": "../a"}, "is not a valid snapshot name"),
    ({**SNAPSHOT, "disk": "memory"}, "disks.memory: a RAM disk does not support snapshots"),
    ({**SNAPSHOT, "disk": "dota"}, "disks.dota: no such disk"),
    ({**SNAPSHOT, "disk": ["data", "data"]}, "specified more than once"),
    ({**SNAPSHOT, "action": "restore"}, "no such snapshot"),
    ({**PASSWORD, "old": "dropped"}, "there is nothing to drop"),
    ({"action": "attach", "image": "data"}, 'disk "data" is already mapped as LUN 0'),
    ({"action": "attach", "image": "data", "size": "1 GiB"}, "new disk"),
    ({"action": "attach", "image": "disks/Data.img", "size": "1 MiB"}, "did you mean"),
    ({"action": "attach", "image": "disks/odd.img"}, "not a disk image: its size of 5 bytes"),
    ({"action": "attach", "image": "disks/damaged.vhdx"}, "damaged.vhdx"),
    ({"action": "attach", "image": "disks/vhdx.raw"}, "use disk attach --format vhdx"),
    ({"action": "attach", "image": "disks/free.img", "name": "data"}, "use a different "),
    ({"action": "attach", "image": "disks/free.img", "name": "a b"}, "is not a valid name"),
    ({"action": "attach", "image": "disks/free.img", "lun": 0}, 'is in use by disk "data"'),
    ({"action": "detach", "disk": "dota"}, "disks.dota: no such disk; the config has: data"),
    ({"action": "delete-image", "name": "data", "confirm": "data"}, "detach it first"),
    ({"action": "delete-image", "name": "free", "confirm": "free"}, "no detached image"),
    ({"action": "delete-image", "name": "data"}, "to confirm, repeat the name"),
    ({"action": "accept-device", "disk": "data"}, "is not a block device"),
    ({"action": "rename", "disk": "data", "name": "new"}, "stop the server first"),
    ({"action": "allow", "initiators": [NODE, "10.0.0"]}, "'10.0.0' is"),
    ({"action": "allow", "initiators": ["everyone"]}, "'*' to allow everyone"),
    ({"action": "dismiss", "initiator": NODE}, "there is no denied login"),
    ({"action": "create-disk", "name": "data", "size": "1G"}, "already exists"),
    (
        {"action": "create-disk", "name": "free", "size": "1G", "format": "raw"},
        "already exists; attach it",
    ),
    ({"action": "create-disk", "name": "../up", "size": "1G"}, "is not a valid disk name"),
    ({"action": "create-disk", "name": "new", "size": "3T", "format": "vhd"}, "2040 GiB"),
    ({"action": "create-disk", "name": "new", "size": "60T", "kind": "fixed"}, "free"),
    ({"action": "attach", "image": "disks/huge.vhd", "size": "3T"}, "2040 GiB"),
    ({"action": "clone", "disk": "memory", "name": "new"}, "a RAM disk cannot be cloned"),
    ({"action": "clone", "disk": "data", "name": "fixed"}, "already exists"),
    ({"action": "clone", "disk": "data", "name": "new", "snapshot": "a"}, "no such snapshot"),
    ({"action": "clone", "disk": "data", "name": "new", "lun": 1}, "is in use by disk"),
    ({"action": "add-target", "name": TARGET}, "already exists"),
    ({"action": "add-target", "name": OTHER, "allow": ["0.0.0.0"]}, "is not a host address"),
    ({"action": "remove-target", "name": OTHER}, "no such target"),
]


@pytest.mark.slow
async def test_rejected_action_changes_nothing(tmp_path):
    """The web UI and the CLI report the same error."""
    (tmp_path / "disks").mkdir()
    disks = {
        "data": {"path": "disks/data.img", "size": 8 * MIB},
        "fixed": {"path": "disks/fixed.img", "read_only": True},
        "memory": DISKS["memory"],
    }
    for name in ("fixed.img", "free.img", "damaged.vhdx", "odd.img"):
        (tmp_path / "disks" / name).write_bytes(bytes(5 if name == "odd.img" else MIB))
    create_image(tmp_path / "disks/vhdx.raw", NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, MIB))
    async with serving_web_api(tmp_path, **config(disks=disks)) as page:
        before = state_of(page)
        for action, message in REFUSED:
            assert message in await page.refused(**action)
            wanted = action_of(action)
            if action["action"] == "attach" and "/" in action["image"]:
                wanted = action_of({**action, "image": str(tmp_path / action["image"])})
            if action["action"] == "admit":  # the command accepts more than exact names
                continue
            for options in ((), ("--dry-run",)):
                result = await run(wanted.command_line(page.config), *options)
                assert result.exit_code, action
                assert message in result.stderr
            assert state_of(page) == before


@pytest.mark.slow
async def test_action_that_disrupts_hosts_needs_force(tmp_path):
    """The web UI asks for confirmation instead."""
    server = {"ping_interval_s": 3000}  # or `disk restore` would wait for the silent session
    async with serving_web_api(tmp_path, **config(server=server)) as page:
        await page.do(await page.preview(**SNAPSHOT))
        await page.live.log_in()
        for action in (
            {**SNAPSHOT, "action": "restore", "alone": True},
            {"action": "detach", "disk": "data"},
            {"action": "remove-target", "name": TARGET},
        ):
            before, preview = state_of(page), await page.preview(**action)
            assert preview["id"] is None
            assert INITIATOR in " ".join(preview["harmful"])
            for line in (preview["command"], f"{preview['command']} --dry-run"):
                refused = await run(line)
                assert refused.exit_code == 1
                for text in (INITIATOR, "--force"):
                    assert text in refused.stderr
            assert state_of(page) == before
            preview = await page.preview(**action, force=True)
            assert " --force" in preview["command"]
            await page.do(preview)
        assert not page.live.app.running.config.targets


@pytest.mark.slow
async def test_previews_warn_of_data_loss_and_of_enabling_chap(tmp_path):
    disks = {**DISKS, "scratch": {"path": "scratch.img", "size": MIB, "discard_on_exit": True}}
    async with serving_web_api(tmp_path, **config(disks=disks)) as page:

        async def warnings(action, **request):
            preview = await page.preview(action, **request)
            return " ".join(preview["warnings"])

        assert "will not be deleted" in await warnings("detach", disk="raw")
        assert "since the server started will be lost" in await warnings("detach", disk="scratch")
        assert "RAM disk, so its data will be lost" in await warnings("detach", disk="memory")
        assert "does not use CHAP yet" in await warnings("password")
        await page.do(await page.preview("password"))
        assert "does not use CHAP yet" not in await warnings("password", old="kept")
