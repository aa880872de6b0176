"""A change reports what it does to stored registrations and identities, and that is true."""

import contextlib
import shutil
from dataclasses import replace

import pytest

from pyiscsi_target.admin.hosting.state_advice import changed_identities, unknown_images
from pyiscsi_target.client import (
    CommandFailed,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, command, result_of, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.images import MIB
from tests.support.system.network import reserved_port

A, B = "127.0.0.1", "127.0.0.2"
NODE = Initiator("iqn.2026-11.example.test:node", isid=bytes.fromhex("800000000001"))
SECOND_PATH = replace(NODE, isid=bytes.fromhex("800000000002"))
REGISTRANTS_ONLY = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
LOST = f'{NODE.name} will lose its registration on disk "data"'


class Lab:
    """A server with the portals A and B, and the disks "data" and "logs"."""

    def __init__(self, directory, port):
        self.directory, self.port, self.file = directory, port, directory / "config.toml"
        disks = {name: {"path": f"{name}.img", "size": MIB} for name in ("data", "logs")}
        server = {"portals": [f"{A}:{port}", f"{B}:{port}"]}
        config_of(directory, server=server, disks=disks, targets={TARGET: {}})

    def serving(self):
        return serving(load_config(self.file), self.directory)

    def edit(self, old, new):
        assert old in self.file.read_text()
        self.file.write_text(self.file.read_text().replace(old, new))

    @contextlib.asynccontextmanager
    async def session(self, host, node=NODE, target=TARGET):
        async with Session.connect(Portal(host, self.port), target, node) as session:
            await session.ready(0)
            yield session

    async def reserve(self, host, kind=REGISTRANTS_ONLY):
        async with self.session(host) as session:
            await Reservations(session, 0).register(7)
            await Reservations(session, 0).reserve(7, kind)

    async def can_write(self, host, **options):
        async with self.session(host, **options) as session:
            try:
                await session.write(0, 0, bytes(512))
            except CommandFailed as error:
                if "RESERVATION CONFLICT" in str(error):
                    return False
                raise
        return True

    async def identity(self):
        async with self.session(A) as session:
            return await session.vital_product_data(0, 0x80)

    async def warnings(self, *words):
        return (await succeeds(*words, "--config", self.file)).stderr


@pytest.fixture
def lab(tmp_path):
    with reserved_port() as port:
        yield Lab(tmp_path, port)


@pytest.mark.slow
@pytest.mark.parametrize("kept", [A, B])
async def test_a_reload_warns_of_a_disconnected_owner_that_gets_conflicts(lab, kept):
    async with lab.serving():
        await lab.reserve(B)
        lab.edit(f'"{A}:{lab.port}", "{B}:{lab.port}"', f'"{kept}:{lab.port}"')
        for words in (["check"], ["reload", "--dry-run"], ["reload"]):
            assert (LOST in await lab.warnings(*words)) == (kept == A)
        assert await lab.can_write(kept) == (kept == B)
        assert LOST not in await lab.warnings("settings", "change", "--set", "max_connections=9")


@pytest.mark.slow
async def test_a_stopped_server_warns_until_the_registration_is_removed(lab):
    async with lab.serving():
        await lab.reserve(B)
    words = ("settings", "change", "--set", f"portals={A}:{lab.port}")
    for options in (["--dry-run"], []):
        assert LOST in await lab.warnings(*words, *options)
    assert LOST in await lab.warnings("check")
    async with lab.serving():
        assert not await lab.can_write(A)
        assert LOST in await lab.warnings("check")
        await lab.warnings("reservations", "--purge", NODE.name)
        assert await lab.can_write(A)
    assert LOST not in await lab.warnings("check")


@pytest.mark.slow
@pytest.mark.parametrize("kind", [REGISTRANTS_ONLY, ReservationType.WRITE_EXCLUSIVE])
async def test_retiring_a_path_needs_force_only_if_the_other_one_gets_conflicts(lab, kind):
    async with lab.serving():
        await lab.reserve(B, kind)
        async with lab.session(B), lab.session(A, SECOND_PATH) as other_path:
            await Reservations(other_path, 0).register(7)
            words = ("settings", "change", "--set", f"portals={A}:{lab.port}")
            needs_force = bool((await result_of(lab.file, *words, "--dry-run"))["harmful"])
            await change(lab.file, *words, *["--force"] * needs_force)
        assert needs_force == (kind is not REGISTRANTS_ONLY)
        assert await lab.can_write(A, node=SECOND_PATH) != needs_force


@pytest.mark.slow
@pytest.mark.parametrize("keeps_old_target", [False, True])
async def test_a_disk_in_another_target_is_reported_if_it_gets_conflicts(lab, keeps_old_target):
    async with lab.serving():
        await lab.reserve(B)
        table = f'[targets."{TARGET}"]'
        old = f"{table}\n" if keeps_old_target else ""
        lab.edit(table, f'{old}[targets."{TARGET}-new"]')
        for name in ("check", "reload"):
            assert (LOST in await lab.warnings(name)) == keeps_old_target
        assert await lab.can_write(B, target=f"{TARGET}-new") != keeps_old_target


@pytest.mark.slow
async def test_an_edit_that_denies_a_disconnected_holder_is_reported(lab):
    other = Initiator(f"{NODE.name}-other")
    async with lab.serving():
        await lab.reserve(B)
        lab.edit('"*"', f'"{other.name}"')
        for name in ("check", "reload"):
            assert "holds the reservation" in await lab.warnings(name)
        assert not await lab.can_write(B, node=other)


@pytest.mark.slow
@pytest.mark.parametrize("renames_file", [False, True])
async def test_a_disk_that_is_renamed_in_an_editor_is_reported(lab, renames_file):
    async with lab.serving():
        identity = await lab.identity()
        lab.edit("[disks.data]", "[disks.sql]")
        lab.edit('"data"', '"sql"')
    if renames_file:
        (lab.directory / "data.img").rename(lab.directory / "sql.img")
        lab.edit("data.img", "sql.img")
    assert 'served as disk "data", and will get a new serial' in await lab.warnings("check")
    async with lab.serving():
        assert await lab.identity() != identity
    assert "last served as" not in await lab.warnings("check")


@pytest.mark.slow
async def test_a_reload_reports_a_renamed_disk(lab):
    async with lab.serving():
        lab.edit("[disks.data]", "[disks.sql]")
        lab.edit('"data"', '"sql"')
        for words in (["check"], ["reload", "--dry-run"], ["reload"]):
            assert 'last served as disk "data"' in await lab.warnings(*words)


@pytest.mark.slow
async def test_exchanged_images_are_reported_but_moved_and_properly_renamed_ones_are_not(lab):
    async with lab.serving():
        text = lab.file.read_text()
    for old, new in (("data.img", "x.img"), ("logs.img", "data.img"), ("x.img", "logs.img")):
        lab.edit(old, new)
    assert (await lab.warnings("check")).count("last served as") == 2
    lab.file.write_text(text.replace("logs.img", "moved.img"))
    (lab.directory / "logs.img").rename(lab.directory / "moved.img")
    await lab.warnings("disk", "rename", "data", "sql")
    assert "WWN" not in await lab.warnings("check")


@pytest.mark.slow
async def test_another_state_dir_is_reported_until_the_state_is_moved_there(lab):
    assert "WWN" not in await lab.warnings("check")  # the images do not exist yet
    async with lab.serving():
        identity = await lab.identity()
    lab.edit("[server]", '[server]\nstate_dir = "elsewhere"')
    assert 'has no record of disks "data", "logs"' in await lab.warnings("check")
    (lab.directory / "state").rename(lab.directory / "elsewhere")
    assert "WWN" not in await lab.warnings("check")
    async with lab.serving():
        assert await lab.identity() == identity


@pytest.mark.slow
async def test_copied_lab_reports_its_renamed_disk_but_not_a_known_or_a_new_one(lab):
    async with lab.serving():
        pass
    no_socket = shutil.ignore_patterns("control")
    shutil.copytree(lab.directory / "state", lab.directory / "copied", ignore=no_socket)
    lab.edit("[server]", '[server]\nstate_dir = "copied"')
    lab.edit("[disks.data]", '[disks.new]\npath = "new.img"\n\n[disks.sql]')
    lab.edit('"data"', '"sql"')
    for name in ("new.img", "copy.img"):
        (lab.directory / name).write_bytes(bytes(MIB))
    (lab.directory / "copy.img").replace(lab.directory / "data.img")  # only its path is known
    config = load_config(lab.file)
    assert [key for key, _ in changed_identities(config)] == [("disks", "sql")]
    assert not [*unknown_images(config, lab.directory)]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("document", ["portals", "place", "identities", "target-ports"])
async def test_check_fails_only_for_a_damaged_document_that_prevents_the_start(lab, document):
    async with lab.serving():
        pass
    for suffix in ("json", "json.1"):
        (lab.directory / "state" / f"{document}.{suffix}").write_text("damaged")
    result = await command("check", lab.file)
    assert f'"{document}" cannot be read' in result.stderr
    assert result.exit_code == (0 if document == "place" else 1)
