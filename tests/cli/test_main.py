"""The command can be run as a module and as a script."""

import os
import sys
from functools import partial
from importlib.metadata import entry_points

import click
import pytest

from pyiscsi_target import cli
from pyiscsi_target.cli import main
from tests.support.system.process import run_tool


def test_the_module_runs_the_command_line():
    output = run_tool([sys.executable, "-m", "pyiscsi_target", "--help"]).stdout
    assert "Usage: pyiscsi-target" in output


def test_console_script_is_the_same_entry_point():
    (script,) = entry_points(group="console_scripts", name="pyiscsi-target")
    assert script.load() is main


def test_every_command_that_is_listed_exists():
    assert all(cli.load(name).name == name for name in main.commands)


def test_help_lists_serve_first():
    output = run_tool([sys.executable, "-m", "pyiscsi_target", "--help"]).stdout
    assert output.partition("Commands:")[2].split()[0] == "serve"


def test_help_imports_no_command():
    """Help takes 0.1 s, compared with 0.7 s if all commands are imported."""
    code = "import pyiscsi_target.cli, sys; assert not {'pydantic', 'rich'} & {*sys.modules}"
    run_tool([sys.executable, "-c", code])


def test_wildcards_are_not_expanded_on_windows(monkeypatch, tmp_path):
    """On Windows, click expands them itself, even if they were quoted."""

    class Windows:
        name = "nt"
        __getattr__ = staticmethod(partial(getattr, os))

    (tmp_path / "notes.txt").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(click.core, "os", Windows())
    command = "pyiscsi-target init lab.toml --disk data.img=1MiB --allow *"
    monkeypatch.setattr(sys, "argv", command.split())
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 0
    assert '"*"' in (tmp_path / "lab.toml").read_text(encoding="utf-8")
