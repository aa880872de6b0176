"""The control socket and the tokens stay private on a file system without permissions."""

import asyncio
import contextlib
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import NotRunning, ask, private_folder
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, TOKEN_FILE, token_of
from pyiscsi_target.cli import main
from tests.support.servers.control import control_server
from tests.support.servers.live import MIB, config_of, recording, serving
from tests.support.storage.images import sparse_image
from tests.support.system.capabilities import FUSE, LOOP_DEVICES, SETUID, needs
from tests.support.system.process import tool
from tests.support.system.small_file_system import small_file_system

TOKEN = "a-token-of-an-older-version"


async def echo(request):
    return {"answer": 42}


async def response_from(state_dir):
    """Start a server on this state directory, and return its response to a request."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    try:
        return await asyncio.to_thread(ask, state_dir, "status")
    finally:
        server.close()
        await server.finished()


def permissions_of_others(path):
    """Return the permissions that other users have on both the file and its directory."""
    file, folder = (stat.S_IMODE(one.stat().st_mode) for one in (path, path.resolve().parent))
    return file & folder & 0o77


def names(folder, pattern):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob(pattern))


@pytest.fixture
def home(tmp_path, monkeypatch):
    """This user's XDG state directory."""
    monkeypatch.setattr(private_folder, "in_container", lambda: False)
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.fixture
def state_dir(tmp_path):
    """A state directory on NTFS, where ntfs-3g stores no permissions."""
    with small_file_system(tmp_path, "ntfs") as mounted:
        folder = mounted / "state"
        folder.mkdir(mode=0o700)
        yield folder


@pytest.mark.slow
async def test_socket_moves_to_a_private_directory(state_dir, home):
    assert await response_from(state_dir) == {"answer": 42}
    socket = state_dir / "control"
    assert socket.resolve().is_relative_to(home)
    assert not permissions_of_others(socket)


@pytest.mark.slow
async def test_older_commands_find_the_moved_socket(state_dir, home):
    """They connect to `control` in the state directory, and the container looks for that name."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    with contextlib.chdir(state_dir):  # the absolute path may be too long for a socket
        reader, writer = await asyncio.open_unix_connection("control")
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
    assert await response_from(state_dir) == {"answer": 42}
    assert token_of(state_dir) == token_of(state_dir) == TOKEN
    assert file.exists() == links
    (found,) = names(home, "token")
    assert not permissions_of_others(home / found)
    if links:
        file.unlink()
        assert token_of(state_dir) != TOKEN  # deleting it rotates the token


@pytest.mark.slow
async def test_read_only_and_admin_tokens_differ(state_dir, home):
    await response_from(state_dir)
    tokens = {token_of(state_dir, name) for name in (TOKEN_FILE, ADMIN_TOKEN_FILE) * 2}
    assert len(tokens) == 2
    for name in (TOKEN_FILE, ADMIN_TOKEN_FILE):
        assert not permissions_of_others((state_dir / name).resolve())


async def test_files_move_back_on_a_file_system_with_permissions(state_dir, home, tmp_path):
    """The state directory is copied there with its symbolic links."""
    await response_from(state_dir)
    token = token_of(state_dir)
    copy = tmp_path / "state"
    await asyncio.to_thread(subprocess.run, ["cp", "-a", state_dir, copy], check=True)
    assert await response_from(copy) == {"answer": 42}
    assert token_of(copy) == token
    for path in (copy / "control", copy / TOKEN_FILE):
        assert not path.is_symlink()
        assert not permissions_of_others(path)


async def test_server_warns_and_works_without_a_private_directory(state_dir, home, monkeypatch):
    monkeypatch.setattr(private_folder, "in_container", lambda: True)
    with recording() as records:
        assert await response_from(state_dir) == {"answer": 42}
    (event,) = [one for one in records if one.getMessage() == "control_not_private"]
    assert "umask=077" in event.event_fields["hint"]
    assert not (state_dir / "control").is_symlink()


async def test_nothing_moves_on_a_file_system_with_permissions(tmp_path, home):
    """This holds even in a directory that others can read."""
    folder = tmp_path / "state"
    folder.mkdir()
    folder.chmod(0o755)
    assert await response_from(folder) == {"answer": 42}
    assert not (folder / "control").is_symlink()
    assert names(tmp_path, "*") == ["state", "state/control"]


_AS_OTHER_USER = """
import os, socket, sys
os.chdir(sys.argv[1])
os.setgid(65534), os.setuid(65534)
for access, path in ((socket.socket(socket.AF_UNIX).connect, "control"), (open, "web/token")):
    try:
        access(path)
    except PermissionError:
        print("denied", path)
"""


@pytest.mark.slow
@needs(SETUID)
async def test_other_user_cannot_open_the_socket_or_the_token(state_dir, home):
    """Both the state directory and the directory with the real files are tried."""
    server = control_server(state_dir, {"status": echo})
    await server.start()
    token_of(state_dir)
    for folder in (state_dir, private_folder.private_folder_of(state_dir)):
        command = [sys.executable, "-c", _AS_OTHER_USER, str(folder)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert done.stdout == "denied control\ndenied web/token\n", done
    server.close()


@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX file modes")
def test_a_new_token_is_not_written_to_an_old_file(tmp_path):
    """Other users might be able to read that file, or have it open."""
    file = tmp_path / TOKEN_FILE
    file.parent.mkdir()
    file.write_text("cut")
    file.chmod(0o644)
    assert file.read_text() != token_of(tmp_path) == file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.fixture(params=["umask=000", "umask=077"])
def exfat(tmp_path, request):
    """A file system that cannot hold Unix sockets."""
    FUSE.require()
    LOOP_DEVICES.require()
    tool("mount.exfat-fuse")
    image, mounted = sparse_image(tmp_path / "exfat.fs", 32 * MIB), tmp_path / "exfat"
    mounted.mkdir()
    subprocess.run([tool("mkfs.exfat"), image], check=True, capture_output=True)
    mount = ["mount", "-t", "exfat-fuse", "-o", f"loop,{request.param}", str(image), str(mounted)]
    subprocess.run(mount, check=True)
    yield mounted
    subprocess.run(["umount", "--lazy", mounted], check=True)


@pytest.mark.slow(after=1)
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
