"""A state document or an image that cannot be reached is neither empty nor unchanged."""

from contextlib import suppress

import pytest

from pyiscsi_target.admin.last_backups.results import load_results
from pyiscsi_target.app import Application, StartError
from pyiscsi_target.disks import served
from pyiscsi_target.disks.hosts.record import DOCUMENT, stored_record
from pyiscsi_target.disks.identity.detached import has_changed_while_detached, recorded_images
from pyiscsi_target.disks.identity.document import load_records
from pyiscsi_target.disks.stored.restore_marker import restore_again, why_awaited
from pyiscsi_target.state.store import StateReader, is_in_use
from tests.support.frontends.commands import succeeds
from tests.support.scenarios.stale_hosts import DISKS, NODE, Lab, write
from tests.support.system.failing_calls import REASON, failing, raises_drive_error


@pytest.fixture
def lab(tmp_path, monkeypatch):
    (tmp_path / "lab").mkdir()
    return Lab(tmp_path / "lab", monkeypatch)


def failing_document(lab, name):
    """Fail both copies of a state document."""
    return failing(lab.state, "open", name=f"{name}.json*")


async def test_server_does_not_start_without_the_hosts_that_have_lost_writes(lab):
    await lab.lose_power()
    with failing_document(lab, DOCUMENT), pytest.raises(StartError, match=REASON):
        async with lab.serving():
            pass
    async with lab.serving():
        assert not await write(await lab.connect())


async def test_start_fails_cleanly_if_the_state_directory_is_unreachable(lab):
    app = Application(lab.config, lab.directory, lab.file)
    with failing(lab.state, "stat"), pytest.raises(StartError, match=REASON):
        await app.start()


@pytest.mark.parametrize(
    ("document", "question"),
    [
        (DOCUMENT, lambda lab: stored_record(StateReader(lab.state))),
        ("backups", lambda lab: load_results(StateReader(lab.state))),
        ("identities", lambda lab: restore_again(lab.config, "data")),
    ],
)
def test_unreachable_document_is_not_empty(lab, document, question):
    lab.state.mkdir()
    question(lab)
    with failing_document(lab, document), raises_drive_error():
        question(lab)


def test_unreachable_marker_may_need_any_backup(lab):
    lab.state.mkdir()
    (marker := lab.state / "data.restoring").write_text("{}")
    with failing(marker, "open"), raises_drive_error():
        why_awaited(lab.config, lab.directory / "backup")


def test_unreachable_state_directory_may_be_in_use(lab):
    with failing(lab.state), raises_drive_error():
        is_in_use(lab.state)


async def test_unreachable_image_of_a_detached_disk_is_not_deletable(lab):
    image = lab.directory / "logs.img"
    async with lab.serving():
        await lab.run("disk detach logs")

    def is_deletable():
        return {found.name: found.is_created for found in recorded_images(lab.state)}["logs"]

    assert is_deletable()
    with failing(image):
        assert not is_deletable()


async def test_detached_image_whose_time_is_unreachable_has_not_changed(lab):
    image = lab.directory / "logs.img"
    async with lab.serving():
        await lab.run("disk detach logs")
    record = load_records(StateReader(lab.state))["logs"]
    for earlier in range(8):  # whichever of its lookups fails
        with failing(image, "stat", after=earlier), suppress(OSError):
            assert not has_changed_while_detached(record, image, lab.state)


async def test_absent_hosts_are_durably_stale_before_their_identity_returns(lab, monkeypatch):
    def confirm(*arguments):
        stale.extend(host for disk in lab.stored()["disks"].values() for host in disk["stale"])
        return real(*arguments)

    stale, real = [], served.confirm_identities
    monkeypatch.setattr(served, "confirm_identities", confirm)
    backups = lab.directory.parent / "backups"
    lab.configure({"data": DISKS["data"]})
    async with lab.serving():
        await succeeds("backup", lab.file, backups)
        await lab.leave(await lab.connect())
    for file in lab.state.glob("identities.json*"):
        file.unlink()
    async with lab.serving():
        await lab.run("backups restore-identity")
        assert stale == [NODE]
        assert not await write(await lab.connect())


async def test_confirming_the_current_identity_makes_no_host_stale(lab):
    async with lab.serving() as live:
        await lab.leave(await lab.connect())
        record = load_records(StateReader(lab.state))["data"]
        keys = {key: getattr(record, key) for key in ("seed", "vendor", "product", "serial")}
        await live.app._disks.restore_identities({"data": keys})
        assert await write(await lab.connect())
