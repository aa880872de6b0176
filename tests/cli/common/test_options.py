"""Warnings about suspicious option values."""

from click.testing import CliRunner

from pyiscsi_target.cli import main


def test_tiny_size_is_accepted_with_a_warning(tmp_path):
    image = tmp_path / "a.img"
    result = CliRunner().invoke(main, ["disk", "create", str(image), "--size", "40960"])
    assert result.exit_code == 0
    assert "write '40960 MiB'" in result.stderr
    assert image.stat().st_size == 40960


def test_repeated_option_warns_only_if_it_drops_a_value(tmp_path):
    image = tmp_path / "a.vhdx"
    sizes, formats = ["--size=1G", "--size", "8M"], ["--format", "VHDX", "--format", "VHDX"]
    result = CliRunner().invoke(main, ["disk", "create", str(image), *sizes, *formats])
    assert result.exit_code == 0
    assert result.stderr == "warning: --size takes one value, so only the last one is used\n"
    assert image.read_bytes().startswith(b"vhdxfile")
