"""Paths in shell, URL or Windows syntax are rejected instead of creating oddly named disks."""

import pytest

from pyiscsi_target.config.load import ConfigError, load_config

DISK = "[disks.a]\nsize = '1 MiB'\npath = '{}'\n"


def error_of(directory, text):
    path = directory / "config.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        load_config(path)
    (problem,) = refused.value.problems
    return f"{problem.key}: {problem.message}"


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("$HOME/a.img", "contains $HOME, but variables are not expanded .*; write '~/a.img'"),
        ("${HOME}/a.img", r"contains ${HOME}, .*; write '~/a.img'"),
        ("/srv/$LAB/a.img", "contains $LAB, but variables are not expanded .*; write its value"),
        ("%USERPROFILE%/a.img", "contains %USERPROFILE%, .*; write '~/a.img'"),
        ("file:///srv/my%20disk.img", "is a URL .*; write only the path: '/srv/my disk.img'"),
        ("https://lab.example/a.img", "is a URL .*; write the path of a file"),
        (r"C:\lab\a.img", "is a Windows path .*path on the server"),
        ("d:/lab/a.img", "is a Windows path"),
        (r"disks\a.img", "uses backslashes as separators .*; write 'disks/a.img'"),
        ("RAM:", "has 'RAM' instead of 'ram'"),
        ("Delay:50ms:a.img", "has 'Delay' instead of 'delay'"),
        ("delay:50ms:$HOME/a.img", "contains $HOME"),
    ],
)
def test_foreign_disk_path_is_rejected_with_its_cause(tmp_path, path, message):
    found = error_of(tmp_path, DISK.format(path))
    for part in f"disks.a.path: {message}".split(" .*"):
        assert part in found


def test_foreign_state_directory_path_is_rejected(tmp_path):
    assert "contains $HOME" in error_of(tmp_path, "[server]\nstate_dir = '$HOME/state'\n")


def test_existing_file_with_such_a_name_is_accepted(tmp_path):
    (tmp_path / r"disks\a$b.img").touch()
    path = tmp_path / "config.toml"
    path.write_text(DISK.format(r"disks\a$b.img"))
    assert load_config(path).disks["a"].path == str(tmp_path / r"disks\a$b.img")
