"""From nothing to a disk that QEMU has written to, as a new user would do it."""

import re
import sys
import venv
from pathlib import Path

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import child, run_tool
from tests.support.system.qemu import QemuDisk, qemu_io

LOOPBACK = ("--allow", "127.0.0.1", "--portal", "127.0.0.1:0")
WRITE, READ = "write -P 7 1M 64k", "read -P 7 1M 64k"


def use(program, folder, arguments, command):
    """Start a server, and run a qemu-io command with the URL that it prints."""
    with child([*program, "serve", *arguments], cwd=folder, merge=True) as server:
        url = server.wait_for_line(r"^qemu-img info (\S+)")[1]
        server.wait_for_line("event=ready")
        if "%SECRET@" in url:
            secret = Path(server.wait_for_line("^# SECRET is in (.+)")[1]).read_text().strip()
            url = url.replace("SECRET", secret)
        qemu_io(QemuDisk(url), [command])
        assert server.stop() == 0


@pytest.mark.slow
def test_images_are_served_without_a_config(tmp_path):
    program = [sys.executable, "-m", "pyiscsi_target"]
    use(program, tmp_path, ("quorum.vhdx", "data.vhdx", "--size", "8MiB", *LOOPBACK), WRITE)
    use(program, tmp_path, ("data.vhdx", "quorum.vhdx"), READ)


@pytest.mark.exhaustive
@pytest.mark.timeout(600)  # it downloads and installs every dependency
def test_installed_wheel_serves_a_disk(tmp_path):
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    run_tool([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, ROOT], timeout_s=100)
    (wheel,) = tmp_path.glob("*.whl")
    venv.create(tmp_path / "venv", with_pip=True)
    run_tool([tmp_path / "venv/bin/pip", "install", "--no-compile", wheel], timeout_s=400)
    program = [str(tmp_path / "venv/bin/pyiscsi-target")]
    use(program, tmp_path, ("data.vhdx", "--size", "8MiB", *LOOPBACK), WRITE)
    options = ("--disk", f"{tmp_path}/other.vhdx=8MiB", "--chap", *LOOPBACK)
    done = run_tool([*program, "init", str(tmp_path / "lab.toml"), *options])
    assert re.search("serve .*lab.toml", done.stdout)
    use(program, tmp_path, ("lab.toml",), WRITE)
