"""Commands for disks without --config, and commands that do not exist."""

from pathlib import Path

from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.cli.group import _MEANT
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import MIB, config_of


def run(words):
    return CliRunner().invoke(main, words.split())


def test_a_config_in_this_folder(tmp_path, monkeypatch):
    """It is used, unless the disk is an image file."""
    monkeypatch.chdir(tmp_path)
    missing = run("disk attach more.img --size 1MiB")
    assert (missing.exit_code, "there is no config.toml" in missing.stderr) == (2, True)
    config_of(tmp_path, disks={"data": {"path": "disk.img", "size": MIB}})
    attached = run("disk attach more.img --size 1MiB")
    assert attached.exit_code == 0, attached.output
    assert attached.stderr.startswith("uses config.toml in this folder\n")
    assert set(load_config(tmp_path / "config.toml").disks) == {"data", "more"}
    Path("disk.img").write_bytes(bytes(MIB))
    for disk, uses_config in (("data", True), ("disk.img", False)):
        taken = run(f"disk snapshot of-{len(disk)} {disk}")
        assert taken.exit_code == 0, taken.output
        assert ("uses config.toml" in taken.stderr) == uses_config


def test_words_of_other_programs():
    """Each hint names a command that exists."""
    wrong = run("disk add more.img")
    assert (wrong.exit_code, "use: pyiscsi-target disk attach" in wrong.stderr) == (2, True)
    for words, meant in _MEANT.items():
        assert f"use: pyiscsi-target {meant}" in run(words).stderr
        assert run(f"{meant} --help").exit_code == 0
