"""The page refuses what the command line refuses, and some things more."""

import os
from typing import Any

import pytest

from tests.support.frontends.admin_page import administered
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


async def test_what_commands_may_do_and_the_page_not(tmp_path):
    targets = {TARGET: {"initiators": [INITIATOR]}}
    async with administered(tmp_path, disks=DISKS, targets=targets) as page:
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
async def test_any_text_gets_an_answer(tmp_path):
    """A short one, and nothing changes."""
    async with administered(tmp_path, disks=DISKS) as page:
        await page.do(await page.look("snapshot", disk="data", snapshot="a"))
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


async def test_only_images_beside_others_are_attached(tmp_path):
    """Whoever has the token reaches no other file of the host through a disk."""
    async with administered(tmp_path, disks=DISKS) as page:
        (tmp_path / "disks" / "folder.img").mkdir()
        for name in ("other.img", "disks/notes.txt", "disks/notes"):
            (tmp_path / name).write_bytes(bytes(MIB))
        (tmp_path / "disks" / "link.img").symlink_to(tmp_path / "other.img")
        for image in (
            "/etc/other.img",
            "./other.img",  # the folder of the config, which has no images here
            "disks/../other.img",
            "disks/link.img",  # to a file elsewhere
            "disks/folder.img",
            "disks/notes.txt",
            "disks/notes",
            "disks/rbd:pool.img",  # would be an image in Ceph
            "state/web/token",
            "/dev/null",
            "ram:",
        ):
            for size in ({}, {"size": "1 MiB"}):
                said = await page.refused("attach", image=image, **size)
                assert "that the config uses" in said or "not an image file name" in said


async def test_a_name_alone_is_beside_the_other_images(tmp_path):
    async with administered(tmp_path, disks=DISKS) as page:
        await page.do(await page.look("attach", image="new.vhdx", size="8 MiB"))
    assert (tmp_path / "disks" / "new.vhdx").exists()


async def test_images_to_choose_from(tmp_path):
    async with administered(tmp_path, disks=DISKS) as page:
        for name in ("b.img", "a.vhdx", "data@old.img", "notes.txt"):
            (tmp_path / "disks" / name).write_bytes(bytes(MIB))
        os.mkfifo(tmp_path / "disks" / "pipe.img")
        status, choices = await page.ask()
        assert status == 200
        assert choices["images"] == ["disks/a.vhdx", "disks/b.img"]
        assert choices["targets"] == {TARGET: 0}


async def test_a_dead_node(tmp_path):
    """Its problem names what to free: the whole node, or one port if the node is back."""
    async with administered(tmp_path, disks={"data": DISKS["data"]}) as page:
        peer = await page.live.log_in()
        await reserve_out(peer, REGISTER, 0, 1)
        await reserve_out(peer, RESERVE, 1)
        preview = await page.look("free", initiator=INITIATOR)
        assert "It is still connected" in preview["warnings"][-1]
        await peer.log_out()
        preview = await page.look("free", initiator=INITIATOR)
        registration, reservation = preview["changes"][0]["details"]
        assert registration == f"1 registration of {INITIATOR} will be removed"
        assert "reservation" in reservation
        assert len(preview["warnings"]) == 1
        done = await page.do(preview)
        assert f"1 registration of {INITIATOR}" in done["text"]
        assert done["command"].endswith(f"--purge {INITIATOR}")
        assert not page.live.app._units["data"].reservations.registrations


async def test_names_that_no_config_or_file_can_have(tmp_path):
    (tmp_path / "disks" / os.fsdecode(b"caf\xe9.img")).write_bytes(bytes(MIB))
    async with administered(tmp_path, disks=DISKS) as page:
        status, choices = await page.ask()
        assert (status, choices["images"]) == (200, [])
        refusal = await page.refused(action="attach", image="x" * 300 + ".img", size="1 MiB")
        assert "too long" in refusal
