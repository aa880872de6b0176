"""Rules that apply to every action, through the web UI and through the CLI."""

import asyncio
import shlex
from collections.abc import Mapping
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.actions.access import DismissDeniedLogin
from pyiscsi_target.admin.actions.all import ACTIONS, action_of
from pyiscsi_target.admin.actions.backup import BackUp
from pyiscsi_target.admin.actions.disks import AcceptDevice
from pyiscsi_target.admin.actions.reload import Reload
from pyiscsi_target.admin.actions.rename import Rename
from pyiscsi_target.admin.actions.validate import Validate
from pyiscsi_target.cli import main
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import ImageFormat, NewImage, create_image
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, reserve_out
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.example.test:other"
NODE = "iqn.2026-11.example.test:node2"
DISKS: Mapping[str, Mapping[str, Any]] = {
    "data": {"path": "data.vhdx", "size": 8 * MIB},
    "raw": {"path": "disks/raw.img", "size": MIB},
    "memory": {"path": "ram:", "size": MIB},
}


def config(**more):
    return {"disks": DISKS, "targets": {TARGET: {"initiators": [INITIATOR]}}, **more}


async def run(line, *more):
    """Run a command line that the web UI shows."""
    program, *words = shlex.split(line)
    assert program == "pyiscsi-target"
    return await asyncio.to_thread(CliRunner().invoke, main, [*words, *more])


def state_of(page):
    """Return everything that an action can change."""
    folder, units = page.config.parent, page.live.app._units
    files = {path.relative_to(folder) for path in folder.rglob("*") if "state" not in str(path)}
    disks = {name: (unit.store.size_bytes, unit.reservations) for name, unit in units.items()}
    return page.config.read_text().replace(str(folder), "FOLDER"), files, disks


SNAPSHOT = {"action": "snapshot", "disk": "data", "snapshot": "a"}
PASSWORD = {"action": "password"}
DONE: list[list[dict[str, Any]]] = [  # the last one is the subject of the test
    [{"action": "grow", "disk": "data", "size": "16 MiB"}],
    [{"action": "grow", "disk": "raw", "size": str(2 * MIB)}],
    [{"action": "admit", "initiator": NODE}],
    [{"action": "admit", "initiator": NODE.upper(), "target": TARGET}],
    [{"action": "deny", "initiator": INITIATOR}],
    [{"action": "free", "initiator": INITIATOR}],
    [{"action": "attach", "image": "disks/it's $HOME.img", "size": "1 MiB", "lun": 7}],
    [{"action": "attach", "image": "new.vhdx", "size": "1 GiB", "target": TARGET, "name": "mine"}],
    [{"action": "detach", "disk": "raw"}],
    [
        {"action": "detach", "disk": "raw"},
        {"action": "delete-image", "name": "raw", "confirm": "raw"},
    ],
    [{**SNAPSHOT, "disk": ["data", "raw"]}],
    [
        SNAPSHOT,
        {"action": "grow", "disk": "data", "size": "16 MiB"},
        {**SNAPSHOT, "action": "restore"},
    ],
    [SNAPSHOT, {**SNAPSHOT, "action": "delete-snapshot"}],
    [PASSWORD],
    [PASSWORD, {**PASSWORD, "old": "replaced"}],
    [PASSWORD, {**PASSWORD, "old": "kept", "target": TARGET}],
    [PASSWORD, {**PASSWORD, "old": "kept"}, {**PASSWORD, "old": "dropped"}],
    [{"action": "add-target", "name": OTHER, "allow": ["iqn.*", "192.0.2.0/24"]}],
    [{"action": "add-target", "name": "sql", "allow": ["node1.lab.example"]}],
    [{"action": "allow", "initiators": ["node1.lab.example", "192.0.2.0/24"], "target": "disks"}],
    [{"action": "create-disk", "name": "new", "size": "8MB", "kind": "fixed", "format": "raw"}],
    [{"action": "clone", "disk": "data", "name": "copy"}],
    [SNAPSHOT, {"action": "clone", "disk": "data", "name": "copy", "snapshot": "a"}],
    [{"action": "disable-target", "name": "disks"}],
    [{"action": "disable-target", "name": TARGET}, {"action": "enable-target", "name": TARGET}],
    [{"action": "add-target", "name": OTHER}, {"action": "remove-target", "name": TARGET}],
]


def test_every_action_has_a_test_case():
    """Some have their own tests, because they need a device, a backup or a denied login."""
    tested = {type(action_of(actions[-1])) for actions in DONE}
    backups = {one for one in ACTIONS if one.command.startswith((BackUp.command, "schedule"))}
    assert tested | backups | {AcceptDevice, Rename, DismissDeniedLogin, Reload, Validate} == {
        *ACTIONS
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "actions", DONE, ids=lambda actions: "-".join(one["action"] for one in actions)
)
async def test_web_ui_and_cli_have_the_same_effect(tmp_path, actions):
    """Their previews also match, and change nothing."""
    by_page, by_command = tmp_path / "page", tmp_path / "command"
    by_page.mkdir()
    by_command.mkdir()
    async with (
        serving_web_api(by_page, **config()) as page,
        serving_web_api(by_command, **config()) as twin,
    ):
        for one in (page, twin):
            peer = await one.live.log_in()
            await reserve_out(peer, REGISTER, 0, 1)
            await peer.log_out()
        for action in actions:
            before = state_of(page)
            preview = await page.preview(**action)
            line = preview["command"].replace(str(by_page), str(by_command))
            planned = await run(line, "--dry-run")
            assert not planned.exit_code, planned.output
            for change in preview["changes"]:
                assert f"{change['what']} will be {change['action']} " in " ".join(
                    planned.stdout.split()
                )
            assert state_of(page) == state_of(twin) == before
            done = await page.do(preview)
            assert state_of(page) != before or "replaced" in action.values()
            assert done["command"] == preview["command"]
            assert not done["errors"]
            result = await run(line)
            assert result.exit_code == 0, result.output
            assert result.stdout.replace(str(by_command), str(by_page)) == f"{done['text']}\n"
            assert state_of(twin) == state_of(page)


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
    ({"action": "attach", "image": "data", "size": "1 GiB"}, "are for new disks"),
    ({"action": "attach", "image": "disks/Data.img", "size": "1 MiB"}, "did you mean"),
    ({"action": "attach", "image": "disks/odd.img"}, "not a disk image: its size of 5 bytes"),
    ({"action": "attach", "image": "disks/damaged.vhdx"}, "damaged.vhdx"),
    ({"action": "attach", "image": "disks/vhdx.raw"}, "use disk attach --format vhdx"),
    ({"action": "attach", "image": "disks/free.img", "name": "data"}, "use a different --name"),
    ({"action": "attach", "image": "disks/free.img", "name": "a b"}, "is not a valid name"),
    ({"action": "attach", "image": "disks/free.img", "lun": 0}, 'is in use by disk "data"'),
    ({"action": "detach", "disk": "dota"}, "disks.dota: no such disk; the config has: data"),
    ({"action": "delete-image", "name": "data", "confirm": "data"}, "detach it first"),
    ({"action": "delete-image", "name": "free", "confirm": "free"}, "no detached image"),
    ({"action": "delete-image", "name": "data"}, "to confirm, repeat the name"),
    ({"action": "accept-device", "disk": "data"}, "is not a block device"),
    ({"action": "rename", "disk": "data", "name": "new"}, "while the server runs; stop it"),
    ({"action": "add-target", "name": "s q l"}, "is not a valid target name"),
    ({"action": "allow", "initiators": [NODE, "10.0.0"]}, "'10.0.0' is"),
    ({"action": "allow", "initiators": ["everyone"]}, "'*' to allow everyone"),
    ({"action": "dismiss", "initiator": NODE}, "there is no denied login"),
    ({"action": "create-disk", "name": "data", "size": "1G"}, "already exists"),
    ({"action": "create-disk", "name": "free", "size": "1G", "format": "raw"}, "attach it, or"),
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
    async with serving_web_api(tmp_path, **config()) as page:
        await page.do(await page.preview(**SNAPSHOT))
        await page.live.log_in()
        for action in (
            {**SNAPSHOT, "action": "restore"},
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
            assert preview["command"].endswith(" --force")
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
