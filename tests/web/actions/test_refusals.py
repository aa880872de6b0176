"""The web UI rejects everything that the CLI rejects, and more."""

import errno
import json
import os
import socket
from typing import Any
from unittest.mock import patch

import pytest
from fastapi import Request

from pyiscsi_target.admin.actions import job_worker
from pyiscsi_target.admin.actions.disks import resize
from pyiscsi_target.admin.actions.snapshots import action as snapshot_action
from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.control.dispatcher import Dispatcher
from pyiscsi_target.storage.images.snapshots import list_snapshots
from pyiscsi_target.util.errors import ErrorKind, ExpectedError, UsageError
from pyiscsi_target.util.remedy import Remedy
from pyiscsi_target.web.actions.routes import refused_action
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

NODE = "iqn.2026-11.example.test:node2"
DISKS = {
    "data": {"path": "disks/data.img", "size": 8 * MIB},
    "fixed": {"path": "disks/fixed.img", "size": MIB, "read_only": True},
    "memory": {"path": "ram:", "size": MIB},
}


@pytest.fixture(autouse=True)
def read_only_image(tmp_path):
    (tmp_path / "disks").mkdir()
    (tmp_path / "disks" / "fixed.img").write_bytes(bytes(MIB))


async def test_web_ui_rejects_some_actions_that_the_cli_allows(tmp_path):
    targets = {TARGET: {"initiators": [INITIATOR]}}
    async with serving_web_api(tmp_path, disks=DISKS, targets=targets) as page:
        for action, message in (
            (
                {"action": "grow", "disk": "data", "size": "1 MiB"},
                "can only expand disks",
            ),
            ({"action": "admit", "initiator": f"{NODE},{INITIATOR}"}, "contains several names"),
            ({"action": "admit", "initiator": INITIATOR}, "nothing would change"),
            ({"action": "attach", "image": "disks/new.img"}, "to create it, enter a size"),
        ):
            assert message in await page.refused(**action)


async def test_smaller_size_gets_the_same_refusal_if_data_lies_beyond_it(tmp_path):
    (tmp_path / "disks" / "data.img").write_bytes(b"x" * 8 * MIB)
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        assert "can only expand" in await page.refused("grow", disk="data", size="1 MiB")
        assert "can only expand" in await page.refused("grow", disk="data", size="8 MiB")


async def test_size_is_refused_if_another_resize_has_just_exceeded_it(tmp_path, monkeypatch):
    listed_sizes = resize._listed_sizes

    def list_and_expand(file, config, disks):
        sizes = listed_sizes(file, config, disks)
        ask(config.server.state_dir, "resize", disk="data", size_bytes=16 * MIB)
        return sizes

    async with serving_web_api(tmp_path, disks=DISKS) as page:
        monkeypatch.setattr(resize, "_listed_sizes", list_and_expand)
        assert "is already 16" in await page.refused("grow", disk="data", size="12 MiB")


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (ExpectedError("try again"), False),
        (ExpectedError("refused").with_remedy(Remedy("Reload", "reload")), True),
        (UsageError("invalid").of_kind(ErrorKind.IN_USE), True),
    ],
)
async def test_refusal_is_final_if_it_has_a_remedy_or_the_request_is_invalid(error, is_final):
    response = await refused_action(None, error)
    assert json.loads(response.body).get("is_final", False) == is_final


async def test_snapshot_of_several_disks_has_one_time_and_its_refusal_is_final(tmp_path):
    disks = {name: {"path": f"{name}.vhdx", "size": MIB} for name in "ab"}
    async with serving_web_api(tmp_path, disks=disks) as page:
        done = await page.do(await page.preview("snapshot", snapshot="one", disk=[*disks]))
        assert "delete-snapshot" not in f"{done['text']} {done['confirmation']}"
        first, second = (list_snapshots(tmp_path / f"{name}.vhdx")[0] for name in disks)
        assert first.taken_s == second.taken_s
        _, refusal = await page.ask(body={"action": "restore", "snapshot": "one", "disk": "a"})
        assert refusal["is_final"]
        assert "was restored" not in refusal["detail"]  # nothing has been confirmed yet
        _, refusal = await page.ask(body={"action": "restore", "snapshot": "two", "disk": [*disks]})
        assert refusal["is_final"]


@pytest.mark.parametrize("kind", [ErrorKind.IN_USE, ErrorKind.NOT_RUNNING, ErrorKind.FAILED])
async def test_refusal_that_may_pass_is_not_final(kind):
    response = await refused_action(Request({"type": "http"}), ExpectedError("no").of_kind(kind))
    assert "is_final" not in json.loads(bytes(response.body))


async def test_duplicate_iqn_is_an_error_of_its_field(tmp_path):
    other = f"{TARGET}2"
    async with serving_web_api(tmp_path, disks=DISKS, targets={TARGET: {}, other: {}}) as page:
        _, refusal = await page.ask(body={"action": "change-target", "name": other, "iqn": TARGET})
        assert [field["name"] for field in refusal["fields"]] == ["iqn"]


async def test_preview_lists_all_portals_on_an_address(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        ports = [str(listener.getsockname()[1]) for listener in (one, two)]
    server = {"portals": [f"127.0.0.1:{port}" for port in ports]}
    async with serving_web_api(tmp_path, disks=DISKS, server=server) as page:
        for action in ("disable-portal", "enable-portal"):
            preview = await page.preview(action, address="127.0.0.1")
            assert any(", ".join(ports) in text for text in preview["warnings"])
            await page.do(preview)


GOOD: dict[str, Any] = {
    "add-target": {"name": "iqn.2026-11.example.test:other", "allow": [NODE]},
    "admit": {"initiator": NODE, "target": TARGET},
    "allow": {"initiators": [NODE]},
    "clone": {"disk": "data", "name": "copy", "snapshot": "a"},
    "create-disk": {"name": "new", "size": "1 MiB"},
    "dismiss": {"initiator": NODE},
    "attach": {"image": "new.img", "size": "1 MiB", "target": TARGET},
    "delete-snapshot": {"disk": "data", "snapshot": "a"},
    "deny": {"initiator": INITIATOR, "target": TARGET},
    "detach": {"disk": "data", "force": False},
    "free": {"initiator": INITIATOR},
    "grow": {"disk": "data", "size": "16 MiB"},
    "password": {"target": TARGET, "old": "kept", "user": "cluster", "secret": "x" * 12},
    "remove-target": {"name": TARGET, "force": False},
    "restore": {"disk": "data", "snapshot": "a", "force": True},
    "snapshot": {"disk": "data", "snapshot": "b"},
}
ODD = [
    "",
    " ",
    "\0",
    "a\0.img",
    "\n",
    "\ud800",
    "\u202e.img",
    "-x",
    "..",
    "x" * 100_000,
    "9" * 5000,
]


@pytest.mark.slow
async def test_any_input_gets_a_short_response_and_changes_nothing(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await page.do(await page.preview("snapshot", disk="data", snapshot="a"))
        text = page.config.read_text()
        for action, arguments in GOOD.items():
            for name in arguments:
                for odd in (*ODD, None, 7, [], {}):
                    body = {"action": action, **arguments, name: odd}
                    status, answer = await page.ask(body=body)
                    assert status in (200, 400, 422), (body, answer)
                    assert status == 200 or len(answer["detail"]) < 2500, (name, answer)
        assert page.config.read_text() == text
        _, answer = await page.ask(body={"action": "attach", "image": ""})
        assert answer["detail"] == "image: must not be empty"


@pytest.mark.slow
async def test_only_images_in_known_directories_can_be_attached(tmp_path):
    """The token must not give access to other files on the server through a disk."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        (tmp_path / "disks" / "folder.img").mkdir()
        for name in ("other.img", "disks/notes.txt", "disks/notes"):
            (tmp_path / name).write_bytes(bytes(MIB))
        (tmp_path / "disks" / "link.img").symlink_to(tmp_path / "other.img")
        for image in (
            "/etc/other.img",
            "./other.img",  # the config's directory, which has no images here
            "disks/../other.img",
            "disks/link.img",  # to a file elsewhere
            "disks/folder.img",
            "disks/notes.txt",
            "disks/notes",
            "disks/rbd:pool.img",  # would be a Ceph image
            "state/web/token",
            "/dev/null",
            "ram:",
        ):
            for size in ({}, {"size": "1 MiB"}):
                error = await page.refused("attach", image=image, **size)
                assert "that the config uses" in error or "not an image file name" in error


@pytest.mark.slow
async def test_bare_file_name_is_placed_next_to_the_other_images(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await page.do(await page.preview("attach", image="new.vhdx", size="8 MiB"))
    assert (tmp_path / "disks" / "new.vhdx").exists()


@pytest.mark.slow
async def test_choices_list_only_attachable_images(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for name in ("b.img", "a.vhdx", "data@old.img", "notes.txt", "sql@lab.vhdx"):
            (tmp_path / "disks" / name).write_bytes(bytes(MIB))
        os.mkfifo(tmp_path / "disks" / "pipe.img")
        status, choices = await page.ask()
        assert status == 200
        assert choices["images"] == ["disks/a.vhdx", "disks/b.img", "disks/sql@lab.vhdx"]
        assert choices["targets"] == {TARGET: 0}


@pytest.mark.slow
async def test_free_previews_and_removes_the_registrations_of_a_node(tmp_path):
    async with serving_web_api(tmp_path, disks={"data": DISKS["data"]}) as page:
        peer = await page.live.log_in()
        await reserve_out(peer, REGISTER, 0, 1)
        await reserve_out(peer, RESERVE, 1)
        preview = await page.preview("free", initiator=INITIATOR)
        assert "It is still connected" in preview["warnings"][-1]
        await peer.log_out()
        preview = await page.preview("free", initiator=INITIATOR)
        registration, reservation = preview["changes"][0]["details"]
        assert registration == f"1 registration of {INITIATOR} will be removed"
        assert "reservation" in reservation
        assert len(preview["warnings"]) == 1
        done = await page.do(preview)
        assert f"1 registration of {INITIATOR}" in done["text"]
        assert done["command"].endswith(f"--purge {INITIATOR}")
        assert not page.live.app._units["data"].reservations.registrations


@pytest.mark.slow
async def test_unusable_file_names_are_not_offered_or_accepted(tmp_path):
    (tmp_path / "disks" / os.fsdecode(b"caf\xe9.img")).write_bytes(bytes(MIB))
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        status, choices = await page.ask()
        assert (status, choices["images"]) == (200, [])
        refusal = await page.refused(action="attach", image="x" * 300 + ".img", size="1 MiB")
        assert "too long" in refusal


async def test_link_does_not_make_its_directory_permitted(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        image = tmp_path / "disks" / "free.img"
        image.write_bytes(bytes(MIB))
        (tmp_path / "forbidden").mkdir()
        for directory in ("disks", "forbidden"):
            (tmp_path / directory / "link.img").symlink_to(image)
        assert "that the config uses" in await page.refused("attach", image="forbidden/link.img")
        await page.preview("attach", image="disks/link.img")


async def test_blank_chap_secret_and_unprintable_user_are_rejected(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        assert "only of spaces" in await page.refused("password", secret=" " * 12)
        for request, field in (
            ({"action": "password"}, "user"),
            ({"action": "change-target", "name": TARGET}, "chap_user"),
            ({"action": "change-target", "name": TARGET}, "mutual_user"),
            ({"action": "change-settings"}, "discovery_user"),
            ({"action": "change-settings"}, "discovery_mutual_user"),
        ):
            status, response = await page.ask(body={**request, field: "node\n1"})
            assert (status, response["fields"][0]["name"]) == (422, field)


async def test_disk_name_that_cannot_be_a_path_is_an_unknown_disk(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for route in ("/api/actions", "/api/settings"):
            for disk in ("%00", "~no-such-user/data.img"):
                status, response = await page.ask(f"{route}?disk={disk}")
                assert (status, "no such disk" in response["detail"]) == (400, True)


async def test_private_directory_is_no_internal_error(tmp_path):
    """It may be found by the preview in the web process, by the worker, or by the server."""
    denied = PermissionError(errno.EACCES, "Permission denied", str(tmp_path / "private"))
    message = f"{denied.filename}: Permission denied"
    request = {"snapshot": "a", "disk": "data"}
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        page.live.allowed_error = "control_failed"
        with patch.object(snapshot_action, "images_with_snapshots", side_effect=denied):
            assert message in await page.refused("snapshot", **request)
        with patch.object(Dispatcher, "_run", side_effect=denied):
            assert message in await page.refused("snapshot", **request)
        preview = await page.preview("clone", disk="data", name="copy")
        with patch.object(job_worker, "_run_action", side_effect=denied):
            _, response = await page.ask(f"/api/actions/{preview['id']}", {})
        assert response["detail"].startswith(message)
