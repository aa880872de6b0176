"""DVD drives: `disk attach --cdrom`, `disk change-disc`, and what other actions do with a drive."""

import json
import os

import pytest

from pyiscsi_target.admin.actions.disks.web_images import free_images
from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.scsi.sense import Asc
from tests.support.frontends.commands import change, command, listed, result_of, succeeds
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

DATA = {"data": {"path": "data.img", "size": MIB}}
DRIVE = {"dvd": {"path": "first.iso", "cdrom": True}}
READY, LOCK, EJECT = bytes(6), bytes.fromhex("1E00000001 00"), bytes.fromhex("1B00000002 00")
CHANGED, NO_DISC = Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED, Asc.MEDIUM_NOT_PRESENT


@pytest.fixture
def file(tmp_path):
    """Write two discs, and return the config's path. Both look like disks with a GPT."""
    for name, size_bytes in (("first", 2 * MIB), ("second", MIB)):
        start = (name.encode().ljust(510, b"\0") + b"\x55\xaaEFI PART").ljust(32768, b"\0")
        (tmp_path / f"{name}.iso").write_bytes((start + b"\1CD001").ljust(size_bytes, b"\0"))
    return tmp_path / "config.toml"


def log_in(live):
    return Session.connect(Portal(*live.address()), TARGET, Initiator(INITIATOR))


async def polls(session, count=2, lun=1):
    """Return the sense codes of TEST UNIT READY, with None for GOOD."""
    results = [await session.execute(lun, READY) for _ in range(count)]
    return [one.sense and Asc((one.sense.asc, one.sense.ascq)) for one in results]


async def disc(session, lun=1):
    """Return the name and the size of the disc."""
    await session.ready(lun)
    capacity = await session.capacity(lun)
    assert capacity.block_size == 2048
    return (await session.read(lun, 0, 1))[:6].rstrip(b"\0"), capacity.block_count * 2048


@pytest.mark.slow
async def test_disc_is_changed_and_ejected_in_a_session_that_has_locked_the_tray(tmp_path, file):
    async with serving(config_of(tmp_path, disks=DATA), tmp_path) as live:
        added = await change(file, "disk", "attach", tmp_path / "first.iso", "--cdrom")
        assert (added["disk"], added["lun"], added["disk_info"]["format"]) == ("dvd", 1, "dvd")
        async with log_in(live) as session:
            assert await disc(session) == (b"first", 2 * MIB)
            assert (await session.execute(1, LOCK)).good
            words = "disk", "change-disc", "dvd", "--config", file
            result = await succeeds(*words, "--image", tmp_path / "second.iso")
            assert INITIATOR in result.stderr
            assert await polls(session) == [CHANGED, None]
            assert await disc(session) == (b"second", MIB)
            await succeeds(*words, "--eject")
            assert (await polls(session))[-1] is NO_DISC
            status = json.loads((await succeeds("status", file, "--json")).stdout)
            assert (status["problems"], status["disks"][1]["has_disc"]) == ([], False)
            await succeeds(*words, "--image", tmp_path / "first.iso")
            assert await polls(session) == [CHANGED, None]
        assert (await listed("disk", file))["dvd"]["serial"] == added["disk_info"]["serial"]


async def test_disc_that_an_initiator_has_ejected_can_be_inserted_again(tmp_path, file):
    async with (
        serving(config_of(tmp_path, disks=DATA | DRIVE), tmp_path) as live,
        log_in(live) as session,
    ):
        await session.ready(1)
        assert (await session.execute(1, EJECT)).good
        assert await polls(session, 1) == [NO_DISC]
        await change(file, "disk", "change-disc", "dvd", "--image", tmp_path / "first.iso")
        assert await polls(session) == [CHANGED, None]


@pytest.mark.slow
async def test_disc_that_was_overwritten_in_place_is_a_new_disc(tmp_path, file):
    image = tmp_path / "first.iso"
    async with (
        serving(config_of(tmp_path, disks=DATA | DRIVE), tmp_path) as live,
        log_in(live) as session,
    ):
        await session.ready(1)
        await change(file, "disk", "change-disc", "dvd", "--image", image)
        assert await polls(session, 1) == [None]
        second = (tmp_path / "second.iso").read_bytes()
        for name in (b"second", b"latest"):  # the latter keeps the size and the time
            modified_ns = image.stat().st_mtime_ns
            image.write_bytes(name + second[len(name) :])
            os.utime(image, ns=(modified_ns, modified_ns))
            await change(file, "disk", "change-disc", "dvd", "--image", image)
            assert await polls(session) == [CHANGED, None]
            assert await disc(session) == (name, MIB)


@pytest.mark.slow
async def test_new_lun_is_not_reported_by_a_drive_with_a_disc(tmp_path, file):
    """Linux treats any unit attention of a removable medium as a medium change."""
    async with (
        serving(config_of(tmp_path, disks=DATA | DRIVE), tmp_path) as live,
        log_in(live) as session,
    ):
        await session.ready(0)
        await session.ready(1)
        await change(file, "disk", "add", "new", "1MiB")
        assert await polls(session, 1) == [None]
        assert await polls(session, 1, lun=0) == [Asc.REPORTED_LUNS_DATA_HAS_CHANGED]


async def test_info_shows_the_sector_size_that_initiators_see(tmp_path, file):
    large = {"large": {"path": "large.img", "block_size": 4096}}
    (tmp_path / "large.img").write_bytes(bytes(MIB))
    config_of(tmp_path, disks=DRIVE | large)
    for name, sector_bytes in (("dvd", 2048), ("large", 4096)):
        assert (await result_of(file, "disk", "info", name))["sector_bytes"] == sector_bytes


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("read_only=1", 'must be true or false ("1"); write true\n'),
        ("read_only=2", 'must be true or false ("2")\n'),
        ("max_iops=true", 'must be a whole number ("true")\n'),
    ],
)
async def test_hint_for_a_wrong_type_is_a_valid_value(tmp_path, file, setting, message):
    config_of(tmp_path, disks=DATA)
    result = await command("disk", "change", "data", "--set", setting, "--config", file)
    assert result.stderr.endswith(message)


@pytest.mark.slow
async def test_unusable_disc_leaves_the_old_one_in_the_drive(tmp_path, file):
    async with (
        serving(config_of(tmp_path, disks=DATA | DRIVE), tmp_path) as live,
        log_in(live) as session,
    ):
        before = file.read_bytes()
        for image in ("missing.iso", "config.toml", "data.img", "."):
            result = await result_of(
                file, "disk", "change-disc", "dvd", "--image", tmp_path / image
            )
            assert not result["ok"], image
        assert file.read_bytes() == before
        assert await disc(session) == (b"first", 2 * MIB)


@pytest.mark.slow
async def test_alerts_of_a_missing_disc_and_of_each_space_limit_have_their_buttons(tmp_path, file):
    limited = {
        name: {"path": f"{name}.vhdx", "size": 64 * MIB, "space_limit": MIB} for name in "ab"
    }
    for name in limited:
        await succeeds("disk", "create", tmp_path / f"{name}.vhdx", "--size", "64MiB")
    config = config_of(tmp_path, disks=DRIVE | limited)
    async with serving(config, tmp_path):
        pass
    (tmp_path / "first.iso").unlink()
    async with serving(config, tmp_path) as live:
        live.allowed_error = "disk_not_ready"
        await live.until(lambda: len(live.events("disk_space_low")) == len(limited))
        status = json.loads((await command("status", file, "--json")).stdout)
    buttons = [one for problem in status["summary"] for one in problem["actions"]]
    assert [(one["action"], one["arguments"]["disk"]) for one in buttons] == [
        ("change-disc", "dvd"),
        ("change-disk", "a"),
        ("change-disk", "b"),
    ]


async def test_a_drive_is_offered_the_discs_in_use_and_only_settings_that_apply(tmp_path, file):
    config = config_of(tmp_path, disks=DRIVE | {"disk": {"path": "second.iso"}})
    assert free_images(config, file) == ["first.iso"]
    shown = (await succeeds("settings", "list", file, "--disk", "dvd")).stdout
    assert "max_throughput" in shown
    assert "read_only" not in shown


async def test_drives_share_a_disc_and_leave_no_detached_image(tmp_path, file):
    config_of(tmp_path, disks=DRIVE)
    await change(file, "disk", "attach", tmp_path / "first.iso", "--cdrom")
    await change(file, "disk", "attach", "empty:", "--cdrom", "--name", "spare")
    assert "warning" not in (await succeeds("check", file)).output
    async with serving(load_config(file), tmp_path) as live, log_in(live) as session:
        assert await disc(session, 0) == await disc(session, 1) == (b"first", 2 * MIB)
    await change(file, "disk", "detach", "dvd")
    assert json.loads((await succeeds("disk", "list", file, "--json")).stdout)["detached"] == []


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "words",
    [
        "disk resize dvd 4MiB",
        "disk snapshot monday dvd",
        "disk clone dvd copy",
        "disk change dvd --set read_only=false",
        "schedule add-snapshots hourly dvd",
        "backup BACKUPS --disk dvd",
        "disk change-disc data --eject",
        "disk attach ISO --cdrom --size 1GiB",
        "disk attach empty:",
    ],
)
async def test_action_that_does_not_apply_is_rejected(tmp_path, file, words):
    config_of(tmp_path, disks=DATA | DRIVE)
    paths = {"BACKUPS": tmp_path / "backups", "ISO": tmp_path / "second.iso"}
    before = file.read_bytes()
    result = await command(*(paths.get(one, one) for one in words.split()), "--config", file)
    assert result.exit_code, result.output
    assert "DVD drive" in result.stderr
    assert (file.read_bytes(), (tmp_path / "first.iso").stat().st_size) == (before, 2 * MIB)


@pytest.mark.slow
async def test_backup_keeps_the_drive_but_not_its_disc(tmp_path, file):
    backups, empty = tmp_path / "backups", tmp_path / "new/config.toml"
    async with serving(config_of(tmp_path, disks=DATA | DRIVE), tmp_path):
        await change(file, "backup", backups)
        old = (await listed("disk", file))["dvd"]
    await change(file, "backup", backups)
    assert {path.stem for path in backups.glob("*/config.disks/*")} <= {
        "data",
        "data.img",
        "data.vhdx",
    }
    await succeeds("restore", backups, tmp_path / "restored", "--yes")
    empty.parent.mkdir()
    empty.write_text("[server]\nweb = false\n", encoding="utf-8")
    await change(empty, "backups", "restore-server", backups, "--use", "data=backup")
    for config in (tmp_path / "restored/config.toml", empty):
        new = (await listed("disk", config))["dvd"]
        assert (new["format"], new["path"], new["luns"]) == ("dvd", "empty:", old["luns"])


@pytest.mark.slow
async def test_ambiguous_file_and_image_of_a_writable_disk_are_rejected(tmp_path, file):
    async with serving(config_of(tmp_path, disks=DATA | DRIVE | {"cd": DRIVE["dvd"]}), tmp_path):
        pass
    before = file.read_text()
    for arguments, named in (
        (("detach", tmp_path / "first.iso"), "dvd, cd"),
        (("change-disc", "cd", "--image", tmp_path / "data.img"), 'disk "data"'),
    ):
        result = await command("disk", *arguments, "--config", file)
        assert (result.exit_code, file.read_text()) == (2, before)
        assert named in result.output
