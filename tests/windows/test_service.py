"""The Windows package and the service under Wine.

Wine ignores the service's account, its recovery actions and the firewall.
`scripts/prove-windows.ps1` checks those on Windows, and tests/service the other ways to fail.
"""

import asyncio
import json
import os
import re
import shutil
import socket
import stat
import subprocess
import time
from dataclasses import replace

import pytest

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.releases.sources import build_previous
from tests.support.servers.server import ROOT, TARGET, Setup
from tests.support.system.process import run_tool
from tests.support.system.qemu import writing
from tests.windows.python import unpack
from tests.windows.shell import commands, run_inside

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.name == "nt", reason="scripts/prove-windows.ps1 covers a real Windows"),
]

NAME = "pyiscsi-target"
HOME = rf"C:\Program Files\{NAME}"
LIBRARY = "python/Lib/site-packages/pyiscsi_target"
ENVIRONMENT = r"HKLM\SYSTEM\CurrentControlSet\Control\Session Manager\Environment"
NODE = Initiator("iqn.1991-05.com.microsoft:node")


def wine(windows, *command):
    """Run a Windows program without the repository on its module path."""
    return subprocess.run(
        ["wine", *command],
        cwd=windows.drive_c,
        env={**os.environ, **windows.environment, "PYTHONPATH": ""},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="latin-1",  # a Windows code page; JSON is ASCII
        check=False,
    )


def result_of(windows, program, *arguments, status=0):
    done = wine(windows, program, *arguments, "--json")
    assert done.returncode == status, done.stdout + done.stderr
    return json.loads(done.stdout)


def wait_for_state(windows, name, state):
    """`sc` can only be polled."""
    while state not in (found := wine(windows, "sc", "query", name).stdout):
        assert state == "STOPPED" or "STOPPED" not in found, found
        time.sleep(0.2)
    return found


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return listening.getsockname()[1]


def variant(package, directory, version, *, server=None):
    """Return the launcher of a package with another version, and perhaps another `server`."""
    unused = shutil.ignore_patterns("pygments", "markdown_it", "licenses")  # Wine copies slowly
    shutil.copytree(package, directory, ignore=unused, copy_function=os.link)
    modules = {"_version": f'__version__ = "{version}"', "cli/service/server": server}
    for name, text in modules.items():
        if text is not None:
            module = directory / LIBRARY / f"{name}.py"
            for linked in (module, *module.parent.glob(f"__pycache__/{module.stem}.*")):
                linked.unlink()
            module.write_text(text)
    return directory / f"{NAME}.exe"


async def reserve(port):
    async with Session.connect(Portal("127.0.0.1", port), TARGET, NODE) as session:
        await session.ready(0)
        await Reservations(session, 0).register(0x11)
        await Reservations(session, 0).reserve(0x11, ReservationType.WRITE_EXCLUSIVE)


async def reservation_key(port):
    async with Session.connect(Portal("127.0.0.1", port), TARGET, NODE) as session:
        await session.ready(0)
        return (await Reservations(session, 0).read_reservation()).key


# Fails as late as possible, and reports what was imported when the service connected to Windows.
BROKEN_SERVER = """
import sys

def serve(config, host):
    config.with_name("modules.txt").write_text("\\n".join(sys.modules))
    return 1
"""


@pytest.mark.exhaustive
def test_package_installs_upgrades_rolls_back_and_uninstalls(
    fresh_windows, windows_package, tmp_path
):
    windows, port = fresh_windows, free_port()
    first, installed = windows_package / f"{NAME}.exe", rf"{HOME}\{NAME}.exe"
    home, data = windows.drive_c / "Program Files" / NAME, windows.drive_c / "Büro 1"
    url = f"iscsi://127.0.0.1:{port}/{TARGET}/0"
    path = wine(windows, "reg", "query", ENVIRONMENT, "/v", "Path").stdout

    options = ("--data-dir", windows.path(data), "--portal", f"127.0.0.1:{port}")
    result = result_of(windows, first, "install", *options, "--web", "127.0.0.1:0")
    assert (result["program"], result["running"], result["warnings"]) == (installed, True, [])
    assert re.fullmatch(r"https://127\.0\.0\.1:\d+/#setup=.+", result["setup_link"])
    extended = wine(windows, "reg", "query", ENVIRONMENT, "/v", "Path").stdout
    assert extended.strip() == f"{path.strip()};{HOME}"

    with commands(windows) as run:  # in a directory without a config
        run("target", "add", TARGET, "--allow", "127.0.0.1")
        run("disk", "add", "data", "64MiB")
    run_tool(["qemu-io", "-f", "raw", "-c", "write -P 0x5a 1M 1M", url])
    asyncio.run(reserve(port))

    newer = variant(windows_package, tmp_path / "newer", "9.0.0")
    assert result_of(windows, newer, "install")["previous_version"] == result["version"]
    assert os.listdir(home / "versions") == ["9.0.0"]

    broken = variant(windows_package, tmp_path / "broken", "9.0.1", server=BROKEN_SERVER)
    result_of(windows, broken, "install", status=1)
    assert os.listdir(home / "versions") == ["9.0.0"]
    assert result_of(windows, installed, "status")["server"]["version"] == "9.0.0"
    run_tool(["qemu-io", "-r", "-f", "raw", "-c", "read -P 0x5a 1M 1M", url])
    assert asyncio.run(reservation_key(port)) == 0x11

    assert wine(windows, installed, "powershell").stdout.startswith(rf"{HOME}\PyIscsiTarget")
    assert "9.0.0" in result_of(windows, installed, "service", "install")["steps"][-1]

    modules = (data / "modules.txt").read_text().split()
    before_dispatcher = modules[: modules.index("pyiscsi_target.service.host")]
    assert not {"click", "asyncio", "pydantic", "pyiscsi_target.cli"} & {*before_dispatcher}

    removed = result_of(windows, installed, "uninstall")
    assert removed["services"] == [{"name": NAME, "config": result["config"]}]
    assert wine(windows, "sc", "query", NAME).returncode != 0
    assert wine(windows, "reg", "query", ENVIRONMENT, "/v", "Path").stdout == path
    left = [file for file in home.rglob("*") if file.is_file()]
    assert [file.suffix for file in left] == [".deleted"] * removed["files_in_use"]
    (image,) = data.rglob("data.vhdx")
    run_tool(["qemu-io", "-r", "-f", "vhdx", "-c", "read -P 0x5a 1M 1M", image])
    assert any((data / "config.state").glob("*.json"))


@pytest.fixture
def pip_installation(fresh_windows):
    """A virtual environment with this program, where earlier releases had their users create it."""
    windows, home = fresh_windows, fresh_windows.drive_c / "Program Files" / NAME
    made = run_inside(windows, "-m", "venv", "--without-pip", "--system-site-packages", HOME)
    assert made.returncode == 0, made.stdout
    (home / "Scripts/python.exe").chmod(0o755)
    shutil.copytree(ROOT / "pyiscsi_target", home / "Lib/site-packages/pyiscsi_target")
    environment = {**windows.environment, "PYTHONPATH": ""}
    return home, replace(
        windows, command=["wine", rf"{HOME}\Scripts\python.exe"], environment=environment
    )


async def stop_while_connected(windows, port):
    session = await Session.connect(Portal("127.0.0.1", port), TARGET, NODE)
    try:
        await asyncio.to_thread(wine, windows, "sc", "stop", "lab")
        await asyncio.to_thread(wait_for_state, windows, "lab", "STOPPED")
    finally:
        await session.close()


def start(windows):
    wine(windows, "sc", "start", "lab")
    wait_for_state(windows, "lab", "RUNNING")


@pytest.mark.exhaustive
def test_service_of_a_pip_installation_serves_and_is_adopted(
    pip_installation, windows_package, tmp_path
):
    (home, windows), port = pip_installation, free_port()
    (lab := windows.drive_c / "Büro 1").mkdir()
    file, log = lab / "config.toml", lab / "config.log"
    server = {"state_dir": "state", "drain_timeout_s": 1}
    disks = {"data": {"path": "data.vhdx", "size": "64 MiB"}}
    Setup(disks, server=server, portals=[f"127.0.0.1:{port}"]).write(lab)
    config, valid = windows.path(file), file.read_text("utf-8")
    environment = sorted(os.listdir(home))
    install = ("service", "install", "--name", "lab")
    with commands(windows) as run:
        assert "service install" in run("install", status=1)
        (home / "Scripts").chmod(0o777)
        assert "Scripts can be modified by Everyone" in run(*install, config, status=1)
        (home / "Scripts").chmod(0o755)
        assert f'"{windows.command[1]}" -I -m pyiscsi_target' in run(*install, config, "--dry-run")
        assert os.listdir(lab) == [file.name]

        lab.chmod(0o777)  # as below the root of a new drive
        (lab / "notes.txt").touch()
        assert "/inheritance:r" in run(*install, config, status=1)
        (lab / "notes.txt").unlink()
        assert "can be modified" not in run(*install, config)
        assert not lab.stat().st_mode & stat.S_IWOTH
        assert "update service" in run(*install, config, "--firewall")
        other = windows.path(shutil.copy(file, lab / "other.toml"))
        assert "already exists" in run(*install, other, status=1)

        file.write_text("[broken", "utf-8")
        wine(windows, "sc", "start", "lab")
        assert "1066" in wait_for_state(windows, "lab", "STOPPED")
        assert "event=start_failed" in log.read_text("utf-8")
        file.write_text(valid, "utf-8")

        start(windows)
        asyncio.run(reserve(port))
        adopted = result_of(windows, variant(windows_package, tmp_path / "new", "9.0.0"), "install")
        assert (adopted["service"], adopted["config"], adopted["running"]) == ("lab", config, True)
        assert asyncio.run(reservation_key(port)) == 0x11

        run("schedule", "add", "nightly", windows.path(windows.drive_c / "Sicherung ü"))
        run("schedule", "run", "nightly")
        assert any(windows.drive_c.glob("Sicherung ü/*/*/data.vhdx"))

        asyncio.run(stop_while_connected(windows, port))
        assert re.search(r"event=draining connections=1\b", log.read_text("utf-8"))
        run("service", "uninstall", "--name", "lab")
        assert wine(windows, "sc", "query", "lab").returncode != 0
        run("uninstall")
    assert sorted(os.listdir(home)) == environment
    assert (lab / "data.vhdx").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("loses_file", [False, True])
def test_previous_release_is_upgraded_unless_it_has_the_only_copy_of_a_disk(
    fresh_windows, windows_package, tmp_path, loses_file
):
    windows, port = fresh_windows, free_port()
    previous = unpack(build_previous(tmp_path / "source", "windows_zip"), tmp_path)
    old, new = previous / f"{NAME}.exe", windows_package / f"{NAME}.exe"
    data, url = windows.drive_c / "data", f"iscsi://127.0.0.1:{port}/{TARGET}/0"
    options = ("--data-dir", windows.path(data), "--portal", f"127.0.0.1:{port}", "--web", "off")
    old_version = result_of(windows, old, "install", *options)["version"]
    result_of(windows, old, "target", "add", TARGET, "--allow", "127.0.0.1")
    result_of(windows, old, "disk", "add", "data", "8MiB")
    run_tool(["qemu-io", "-f", "raw", "-c", "write -P 0x5a 5M 1M", url])
    if loses_file:
        next(data.rglob("data.vhdx")).unlink()
        (error,) = result_of(windows, new, "install", status=1)["errors"]
        assert "would lose data" in error
        assert result_of(windows, new, "status")["server"]["version"] == old_version
        result_of(windows, new, "disk", "rescue")
    with writing(url):
        assert result_of(windows, new, "install")["previous_version"] == old_version
    assert result_of(windows, new, "disk", "list")["running"]
    run_tool(["qemu-io", "-r", "-f", "raw", "-c", "read -P 0x5a 5M 1M", url])
