"""Tab completion of disks, targets, snapshots and initiators."""

from pathlib import Path

import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.cli.test_conventions import COMMANDS
from tests.support.servers.live import MIB, config_of
from tests.support.servers.server import TARGET

NODE = "iqn.2026-11.example.test:node1"
FILE = ["<file>"]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """A directory whose only config is lab.toml. Another config is in a subdirectory."""
    directory = tmp_path_factory.mktemp("completion")
    disks = {name: {"path": f"{name}.img"} for name in ("data", "logs")}
    config_of(directory, disks=disks, targets={TARGET: {"initiators": [NODE]}})
    config = (directory / "config.toml").rename(directory / "lab.toml")
    for disk, snapshot in (("data", "monday"), ("logs", "friday")):
        (directory / f"{disk}.img").write_bytes(bytes(MIB))
        words = ["disk", "snapshot", str(config), snapshot, disk]
        assert CliRunner().invoke(main, words).exit_code == 0
    (directory / "b").mkdir()
    config_of(directory / "b")
    return directory


@pytest.fixture(autouse=True)
def _in_directory(directory, monkeypatch, capsys):
    monkeypatch.chdir(directory)
    yield
    assert capsys.readouterr() == ("", "")


def complete(line):
    *words, incomplete = line.split(" ")
    items = ShellComplete(main, {}, "pyiscsi-target", "").get_completions(words, incomplete)
    return [one.value if one.type == "plain" else f"<{one.type}>" for one in items]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("disk detach ", ["data", "logs"]),
        ("disk detach b/config.toml ", ["disk"]),
        ("disk detach --config b/config.toml ", ["disk"]),
        ("disk detach --config missing.toml ", FILE),
        ("disk info l", ["logs", "logs.img"]),
        ("disk info b/", FILE),
        ("disk restore ", ["friday", "monday"]),
        ("disk restore monday logs d", ["data", "data.img"]),
        ("disk clone logs copy --snapshot ", ["friday"]),
        ("fault add b/config.toml --disk ", ["disk"]),
        ("target remove ", ["disks"]),
        ("target remove iqn", [TARGET]),
        ("deny ", ["node1"]),
        ("status ", FILE),
    ],
)
def test_names_come_from_the_config_that_the_command_would_use(line, expected):
    assert complete(line) == expected


@pytest.mark.parametrize(
    ("option", "name"), [("--target", "disks"), ("--disk", "data"), ("--initiator", "node1")]
)
def test_every_option_that_takes_a_name_completes_it(option, name):
    having = {n for n, one in COMMANDS.items() if any(option in p.opts for p in one.params)}
    having -= {"init", "restore"}  # their disks are not in a config yet
    assert {command for command in having if name not in complete(f"{command} {option} ")} == set()


def test_completion_offers_nothing_if_the_config_is_ambiguous(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config_of(tmp_path)
    Path("config.toml").rename("a.toml")
    Path("b.toml").write_text("[server")
    assert complete("allow --target ") == []
