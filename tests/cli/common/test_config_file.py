"""Finding the config when it is omitted, and suggestions for unknown commands."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.cli.common import config_file
from pyiscsi_target.cli.common.group import _SUGGESTIONS
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import MIB, config_of
from tests.support.servers.server import TARGET
from tests.support.system.capabilities import MOUNT_IDS, MOUNTS, needs

NODE = "iqn.2026-11.example.test:node"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(words, *more):
    return CliRunner().invoke(main, [*words.split(), *more])


def allowed(file="config.toml"):
    return [str(rule) for rule in load_config(Path(file)).targets[TARGET].initiators]


@pytest.mark.slow
def test_the_default_config_is_reported_only_to_a_terminal(tmp_path):
    """PowerShell remoting turns each line on stderr into an error."""
    config_of(tmp_path)
    command = [sys.executable, "-m", "pyiscsi_target", "check", "--config-only"]
    assert b"Using" not in subprocess.run(command, capture_output=True, check=True).stderr
    screen, device = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(device, "wb") as stderr:
        subprocess.run(command, stdout=subprocess.DEVNULL, stderr=stderr, check=True)
        assert b"Using config.toml" in shown.read(4096)


@pytest.mark.slow
def test_disk_commands_use_config_toml_unless_the_disk_is_another_file(tmp_path):
    missing = run("disk attach more.img --size 1MiB")
    assert (missing.exit_code, "There is no config.toml" in missing.stderr) == (2, True)
    config_of(tmp_path, disks={'"sql.data"': {"path": "disk.img", "size": MIB}}, targets={})
    Path("disk.img").write_bytes(bytes(MIB))
    Path("other.img").write_bytes(bytes(MIB))
    for disk, uses_config in (("sql.data", True), ("disk.img", True), ("other.img", False)):
        taken = run(f"disk snapshot of-{disk} {disk}")
        assert taken.exit_code == 0, taken.output
        assert ("Using config.toml" in taken.stderr) == uses_config


def test_a_missing_image_is_not_taken_for_a_disk_name(tmp_path):
    config_of(tmp_path)
    Path("data.img").write_bytes(b"x" * MIB)
    assert run("disk snapshot monday data.img").exit_code == 0
    Path("data.img").unlink()
    assert "monday" in run("disk snapshots data.img").stdout
    for command in ("resize gone.img 2M", "snapshot a gone.img", "restore a gone.img"):
        assert run(f"disk {command}").exit_code == 1
    assert "no such disk" in run("disk snapshots dusk").stderr


@pytest.mark.slow
def test_the_first_argument_is_the_config_only_if_it_names_one(tmp_path):
    config_of(tmp_path, targets={TARGET: {"initiators": []}})
    Path("lab").write_text(Path("config.toml").read_text())
    assert run(f"allow --target disks {NODE}1 {NODE}2").exit_code == 0
    assert run(f"allow lab {NODE}3").exit_code == 0
    assert run("deny node1").exit_code == 0
    for typo in (f"allow lob.toml {NODE}4", f"deny lob {NODE}2", "check lob"):
        result = run(typo)
        assert (result.exit_code, result.stderr.startswith("lob")) == (2, True)
    assert (allowed(), allowed("lab")) == ([f"{NODE}2"], [f"{NODE}3"])
    Path("backups").mkdir()  # a directory is not a config
    assert "Using config.toml" in run("backup backups --dry-run").stderr


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("file", "content", "counts"),
    [
        ("pyproject.toml", b"[tool.x]\nfiles = [\n  'server.py',\n]\n", False),
        ("chap.toml", b"name = 'a'\nsecret = 'b'\n", False),
        ("ceph.conf", b"[global]\nmon host = a\n", False),
        (".#lab.toml", b"[server]\n", False),
        ("other.conf", b"[server]\nportals = \n", True),
        ("other.toml", b"[disk.data]\npath = 'a'\n", True),
        ("other.toml", b"server = { web = false }\n", True),
        ("other.toml", b"not TOML", True),
        ("other.toml", b"\0\xff", True),
        ("other.TOML", b"", True),
    ],
)
def test_no_config_is_guessed_if_another_file_may_be_one(tmp_path, file, content, counts):
    config_of(tmp_path)
    Path("config.toml").rename("lab.toml")
    Path(file).write_bytes(content)
    result = run("disk detach disk")
    assert (result.exit_code, "lab.toml" in result.stderr) == (2 if counts else 0, True)
    assert bool(load_config(Path("lab.toml")).disks) == counts


@pytest.mark.skipif(sys.platform == "win32", reason="links require a privilege")
def test_a_broken_link_to_the_config_is_not_replaced_by_a_guess(tmp_path):
    config_of(tmp_path)
    Path("config.toml").rename("lab.toml")
    Path("config.toml").symlink_to("unmounted/config.toml")
    assert run("disk detach disk").exit_code == 2
    assert load_config(Path("lab.toml")).disks


@pytest.mark.slow
def test_the_limits_of_web_forms_do_not_apply(tmp_path):
    config_of(tmp_path)
    nodes = [f"iqn.1991-05.com.microsoft:node{number}.cluster.lab.example" for number in range(30)]
    assert run("disk attach new.img --size 1M --name", "").exit_code == 0
    assert run("target add many --allow", ",".join(nodes)).exit_code == 0
    config = load_config(Path("config.toml"))
    assert "new" in config.disks
    assert [len(target.initiators) for target in config.targets.values()] == [1, 30]
    if sys.platform == "linux":
        image = Path(os.fsdecode(b"caf\xe9.img"))
        image.write_bytes(bytes(MIB))
        assert run("disk resize", str(image), "2M").exit_code == 0
        assert run("disk snapshot a", str(image)).exit_code == 0
        assert image.stat().st_size == 2 * MIB


def test_errors_name_the_option(tmp_path):
    config_of(tmp_path)
    assert "Error: --keep: must be at least 1\n" in run("backup backups --keep 0").stderr
    assert "Error: --lun: must be at most 16383\n" in run("disk attach disk --lun 99999").stderr
    assert "Error: NAME: must not be empty\n" in run("target add", "").stderr


@needs(MOUNTS, MOUNT_IDS)
def test_a_config_that_is_mounted_as_a_single_file(tmp_path):
    config_of(tmp_path)
    before = Path("config.toml").read_text()
    Path("mounted.toml").touch()
    subprocess.run(["mount", "--bind", "config.toml", "mounted.toml"], check=True)
    try:
        for options in ((), ("--dry-run",)):
            result = run("target add mounted.toml sql", *options)
            assert result.exit_code == 2
            assert "mount the directory that contains it" in result.stderr
    finally:
        subprocess.run(["umount", "mounted.toml"], check=True)
    assert Path("config.toml").read_text() == before
    assert sorted(os.listdir()) == ["config.toml", "mounted.toml"]


@pytest.mark.slow
def test_each_suggestion_names_a_command_that_exists():
    for words, suggestion in _SUGGESTIONS.items():
        result = run(words)
        assert (result.exit_code, f"use: pyiscsi-target {suggestion}" in result.stderr) == (2, True)
        assert run(f"{suggestion} --help").exit_code == 0


def test_a_target_in_place_of_the_config_points_to_the_option(tmp_path):
    config_of(tmp_path)
    result = run("target secret sql")
    assert (result.exit_code, "use --target" in result.stderr) == (2, True)


@pytest.fixture
def services(tmp_path, monkeypatch):
    """The names of the Windows services by their configs. There is one, in another directory."""
    (directory := tmp_path / "service").mkdir()
    config_of(directory)
    configs = {directory / "config.toml": "lab"}
    monkeypatch.setattr(config_file, "service_configs", lambda: configs)
    return configs


def test_the_config_of_the_windows_service_is_the_last_choice(tmp_path, services):
    (config,) = services
    checked = run("check --config-only")
    assert (checked.exit_code, str(config) in checked.stderr) == (0, True)
    assert config_file.optional_config() is None
    Path("lab.toml").write_text(config.read_text())
    assert config_file.find_config() == Path("lab.toml")


def test_no_config_is_guessed_among_several_services(tmp_path, services):
    services[tmp_path / "other/config.toml"] = "other"
    checked = run("check")
    assert checked.exit_code == 2
    assert all(str(config) in checked.stderr for config in services)


def test_a_user_who_cannot_read_the_services_config_is_told_to_elevate(services, monkeypatch):
    def deny(path, flags):  # root ignores a file's mode
        raise PermissionError

    monkeypatch.setattr(config_file, "open_file", deny)
    denied = run("status")
    assert (denied.exit_code, "elevated" in denied.stderr) == (1, True)
