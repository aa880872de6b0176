"""Names that are invalid for a file or in a config produce a clear error."""

import os
import sys

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main

pytestmark = pytest.mark.skipif(
    sys.platform in ("win32", "darwin"), reason="needs file names that are bytes"
)

LONG = "x" * 256 + ".img"
BYTES = os.fsdecode(b"caf\xe9.img")  # Latin-1


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["disk", "info", LONG], "too long"),
        (["disk", "create", LONG, "--size", "1MiB"], "too long"),
        (["status", LONG], "too long"),
        (["init", "new.toml", "--disk", f"{BYTES}=1MiB", "--allow", "*"], "not UTF-8"),
        (["serve", BYTES, "--size", "1MiB", "--allow", "*"], "not UTF-8"),
    ],
)
def test_unusable_file_name_gets_a_clear_error(tmp_path, monkeypatch, arguments, why):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code in (1, 2)
    assert why in result.stderr
    assert not isinstance(result.exception, OSError | UnicodeError)
    assert not (tmp_path / "new.toml").exists()
