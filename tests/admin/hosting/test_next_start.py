"""A change reports what the next start would not serve, whether or not the server is running."""

import contextlib
import socket
import threading
import tomllib

import pytest

from pyiscsi_target.admin.hosting import next_start
from tests.support.frontends.commands import change, command, result_of, succeeds
from tests.support.servers.live import config_of, serving

MISSING = "192.0.2.1"
SETTINGS = ("settings", "change")


@pytest.fixture(params=["running", "stopped"])
def lab(request, tmp_path):
    """Return a context manager that writes a config, yields its file, and perhaps serves it."""

    @contextlib.asynccontextmanager
    async def enter(**tables):
        config = config_of(tmp_path, **tables)
        is_running = request.param == "running"
        async with serving(config, tmp_path) if is_running else contextlib.nullcontext():
            yield tmp_path / "config.toml"

    return enter


async def warnings_of(file, *words):
    """Make a change, and return its warnings, which its preview must have too."""
    preview = await change(file, *words, "--dry-run")
    assert (await change(file, *words))["warnings"] == preview["warnings"]
    return preview["warnings"]


async def differencing_disk(directory):
    (directory / "golden").mkdir()
    (directory / "disks").mkdir()
    parent, image = directory / "golden/base.vhdx", directory / "disks/data.vhdx"
    await succeeds("disk", "create", parent, "--size", "64MiB")
    await succeeds("disk", "create", image, "--parent", parent)
    return {"server": {"parent_folders": ["golden"]}, "disks": {"data": {"path": image}}}


@pytest.mark.slow
async def test_removing_the_last_working_portal_needs_force(lab):
    async with lab(server={"portals": ["127.0.0.1:0", f"{MISSING}:3260"]}) as file:
        text, words = file.read_text(), (*SETTINGS, "--set", f"portals={MISSING}")
        (reason,) = (await result_of(file, *words, "--dry-run"))["harmful"]
        assert "will not start" in reason
        assert (await result_of(file, *words))["error_kind"] == "in_use"
        assert file.read_text() == text
        (warning,) = await warnings_of(file, *words, "--force")
        assert MISSING in warning
        # A problem that existed before blocks nothing.
        assert not await warnings_of(file, *SETTINGS, "--set", "max_connections=100")


@pytest.mark.exhaustive(after=4)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("setting", "fact"),
    [
        ("metrics={busy}", "{busy}"),
        ("on_problem=/bin/echo alert", "separate string"),
        ("web_certificate=typo.pem", "typo.pem"),
        (f"web={MISSING}:9860", MISSING),
        ("disk_folders=/a,/b", "list"),
        ("backup_folder=/nonexistent/backups", "does not exist"),
    ],
)
async def test_a_setting_that_check_would_report_is_a_warning(lab, setting, fact):
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        busy = f"127.0.0.1:{other_program.getsockname()[1]}"
        setting, fact = setting.format(busy=busy), fact.format(busy=busy)
        async with lab(server={"web": "127.0.0.1:0", "web_https": True}) as file:
            (warning,) = await warnings_of(file, *SETTINGS, "--set", setting)
            assert fact in warning
            assert fact in (await command("check", file)).stderr
            assert not await warnings_of(file, *SETTINGS, "--set", "max_connections=100")


@pytest.mark.slow
async def test_a_disk_that_loses_its_parent_or_its_room_is_reported(lab, tmp_path):
    async with lab(**await differencing_disk(tmp_path)) as file:
        limit = ("disk", "change", "data", "--set")
        assert not await warnings_of(file, *limit, "space_limit=1GiB")
        (warning,) = await warnings_of(file, *limit, "space_limit=100")
        assert "space_limit" in warning
        assert "disks.data" in (await command("check", file)).stderr
        (warning,) = await warnings_of(file, *SETTINGS, "--reset", "parent_folders")
        assert "base.vhdx" in warning
        assert (await command("check", file)).exit_code == 1


@pytest.mark.slow
async def test_a_hung_drive_blocks_no_change(lab, tmp_path, monkeypatch):
    responds, checked = threading.Event(), []

    def hang(config, name, base_dir):
        checked.append(name)
        responds.wait()

    monkeypatch.setattr(next_start, "why_disk_unusable", hang)
    async with lab(**await differencing_disk(tmp_path)) as file:
        try:
            assert not await warnings_of(file, *SETTINGS, "--set", "max_connections=100")
            assert not checked
            monkeypatch.setattr(next_start, "TIMEOUT_S", 0.5)
            (warning,) = (await change(file, *SETTINGS, "--reset", "parent_folders"))["warnings"]
            assert "timed out" in warning
        finally:
            responds.set()


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("text", "entries"),
    [
        ('disk_folders=["more", "a,b"]', ["more", "a,b"]),
        ("disk_folders=[more, other]", ["more", "other"]),  # as a shell leaves it
        ("disk_folders=[]", []),
        ("on_problem=['echo', '[alert]']", ["echo", "[alert]"]),
        ("advertise=[::1]", ["[::1]"]),
        ("advertise=[::1],[::2]", ["[::1]", "[::2]"]),
        ("advertise=[[::1]:3260, 192.0.2.1]", ["[::1]:3260", "192.0.2.1"]),
        ("advertise=[192.0.2.1]", ["192.0.2.1"]),
    ],
)
async def test_set_understands_a_toml_list(tmp_path, text, entries):
    config_of(tmp_path)
    file = tmp_path / "config.toml"
    await change(file, *SETTINGS, "--set", text)
    assert tomllib.loads(file.read_text())["server"][text.partition("=")[0]] == entries


async def test_a_list_is_rejected_for_a_single_path(tmp_path):
    config_of(tmp_path)
    result = await result_of(tmp_path / "config.toml", *SETTINGS, "--set", 'backup_folder=["a"]')
    assert result["error_kind"] == "invalid"
