"""Without permissions on a file system, others still cannot control the server or see its token."""

import asyncio
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin import private_folder
from pyiscsi_target.admin.control import NotRunning, ask
from pyiscsi_target.admin.web_process import ADMIN_TOKEN_FILE, TOKEN_FILE, token_of
from pyiscsi_target.cli import main
from tests.support.servers.control import control_server
from tests.support.servers.live import MIB, config_of, recording, serving
from tests.support.storage.images import sparse_image
from tests.support.system.process import tool
from tests.support.system.small_file_system import small_file_system

TOKEN = "a-token-of-an-older-version"


async def echo(request):
    return {"answer": 42}


async def asks(state_dir):
    """What a command gets from a server on this state directory."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    try:
        return await asyncio.to_thread(ask, state_dir, "status")
    finally:
        server.close()
        await server.finished()


def everybody_may(path):
    """What users besides the owner may do with a file, also by its folder."""
    file, folder = (stat.S_IMODE(one.stat().st_mode) for one in (path, path.resolve().parent))
    return file & folder & 0o77


def names(folder, pattern):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob(pattern))


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The folder of this user for the state of programs."""
    monkeypatch.setattr(private_folder, "in_container", lambda: False)
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.fixture
def state_dir(tmp_path):
    """On NTFS, which keeps no permissions with ntfs-3g."""
    with small_file_system(tmp_path, "ntfs") as mounted:
        folder = mounted / "state"
        folder.mkdir(mode=0o700)
        yield folder


async def test_the_socket_moves(state_dir, home):
    assert await asks(state_dir) == {"answer": 42}
    socket = state_dir / "control"
    assert socket.resolve().is_relative_to(home)
    assert not everybody_may(socket)


async def test_commands_of_older_versions_find_it(state_dir, home):
    """They connect to `control` in the state directory, and the container looks for that name."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    reader, writer = await asyncio.open_unix_connection(str(state_dir / "control"))
    writer.write(b'{"request": "status"}\n')
    assert await reader.read() == b'{"answer": 42}\n'
    writer.close()
    assert names(state_dir, "control") == ["control"]
    server.close()


@pytest.mark.parametrize("links", [True, False])
async def test_the_token_moves_and_stays_the_same(state_dir, home, monkeypatch, links):
    """Prometheus may use it. exFAT has no links."""
    if not links:

        def refuse(*_):
            raise PermissionError

        monkeypatch.setattr(Path, "symlink_to", refuse)
    file = state_dir / TOKEN_FILE
    file.parent.mkdir()
    file.write_text(TOKEN)
    assert await asks(state_dir) == {"answer": 42}
    assert token_of(state_dir) == token_of(state_dir) == TOKEN
    assert file.exists() == links
    (found,) = names(home, "token")
    assert not everybody_may(home / found)
    if links:
        file.unlink()
        assert token_of(state_dir) != TOKEN  # that is how to change it


async def test_the_token_that_reads_is_not_the_one_that_acts(state_dir, home):
    await asks(state_dir)
    tokens = {token_of(state_dir, name) for name in (TOKEN_FILE, ADMIN_TOKEN_FILE) * 2}
    assert len(tokens) == 2
    for name in (TOKEN_FILE, ADMIN_TOKEN_FILE):
        assert not everybody_may((state_dir / name).resolve())


async def test_a_state_that_moves_back(state_dir, home, tmp_path):
    """To a file system with permissions: copied with its links."""
    await asks(state_dir)
    token = token_of(state_dir)
    copy = tmp_path / "state"
    await asyncio.to_thread(subprocess.run, ["cp", "-a", state_dir, copy], check=True)
    assert await asks(copy) == {"answer": 42}
    assert token_of(copy) == token
    for path in (copy / "control", copy / TOKEN_FILE):
        assert not path.is_symlink()
        assert not everybody_may(path)


async def test_without_a_home_it_warns_and_works(state_dir, home, monkeypatch):
    monkeypatch.setattr(private_folder, "in_container", lambda: True)
    with recording() as records:
        assert await asks(state_dir) == {"answer": 42}
    (event,) = [one for one in records if one.getMessage() == "control_not_private"]
    assert "umask=077" in event.event_fields["hint"]
    assert not (state_dir / "control").is_symlink()


async def test_elsewhere_nothing_moves(tmp_path, home):
    """Also in a folder that others may read."""
    folder = tmp_path / "state"
    folder.mkdir()
    folder.chmod(0o755)
    assert await asks(folder) == {"answer": 42}
    assert not (folder / "control").is_symlink()
    assert names(tmp_path, "*") == ["state", "state/control"]


_STRANGER = """
import os, socket, sys
os.chdir(sys.argv[1])
os.setgid(65534), os.setuid(65534)
try:
    socket.socket(socket.AF_UNIX).connect("control")
    open("web/token")
except PermissionError:
    print("refused")
"""


async def test_another_user_is_kept_out(state_dir, home):
    """Tried as that user, in the state directory and in the folder with the real files."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    token_of(state_dir)
    for folder in (state_dir, private_folder.folder_of(state_dir)):
        command = [sys.executable, "-c", _STRANGER, str(folder)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert done.stdout == "refused\n", done
    server.close()


@pytest.mark.skipif(sys.platform == "win32", reason="its files have no modes")
def test_a_new_token_is_not_written_to_an_old_file(tmp_path):
    """Others could read that one, or have it open."""
    file = tmp_path / TOKEN_FILE
    file.parent.mkdir()
    file.write_text("cut")
    file.chmod(0o644)
    assert file.read_text() != token_of(tmp_path) == file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.fixture(params=["umask=000", "umask=077"])
def exfat(tmp_path, request):
    """A file system that cannot hold Unix sockets."""
    tool("mount.exfat-fuse")
    image, mounted = sparse_image(tmp_path / "exfat.fs", 32 * MIB), tmp_path / "exfat"
    mounted.mkdir()
    subprocess.run([tool("mkfs.exfat"), image], check=True, capture_output=True)
    mount = ["mount", "-t", "exfat-fuse", "-o", f"loop,{request.param}", str(image), str(mounted)]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("needs root and FUSE")
    yield mounted
    subprocess.run(["umount", "--lazy", mounted], check=True)


async def test_commands_work_in_a_container_without_unix_sockets(exfat, monkeypatch):
    monkeypatch.setattr(private_folder, "in_container", lambda: True)
    config = config_of(exfat, disks={"data": {"path": "data.img", "size": MIB}})
    file = str(exfat / "config.toml")
    for name in ("first", "restarted"):
        async with serving(config, exfat):
            for words in (["status", file], ["disk", "snapshot", name, "data", "--config", file]):
                done = await asyncio.to_thread(CliRunner().invoke, main, words)
                assert done.exit_code == 0, done.output
            assert names(exfat, "control") == ["state/control"]  # for the health check
        with pytest.raises(NotRunning):
            ask(exfat / "state", "status")
