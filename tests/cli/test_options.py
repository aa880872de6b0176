"""Warnings about suspicious option values."""

from click.testing import CliRunner

from pyiscsi_target.cli import main


def test_tiny_size_is_accepted_with_a_warning(tmp_path):
    image = tmp_path / "a.img"
    result = CliRunner().invoke(main, ["disk", "create", str(image), "--size", "40960"])
    assert result.exit_code == 0
    assert "write '40960 MiB'" in result.stderr
    assert image.stat().st_size == 40960
