"""Configs, commands and examples of released versions work as they were written."""

import re
import runpy
import shlex
from pathlib import Path

import click
import pytest

from pyiscsi_target.cli import main
from pyiscsi_target.client import Parameters
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

HERE = Path(__file__).parent
CONFIGS = sorted(HERE.glob("*/configs/*.toml"))
COMMANDS = sorted(HERE.glob("*/commands.txt"))
EXAMPLES = sorted(HERE.glob("*/examples/two_nodes.py"))  # pytest collects the others


def _name(file):
    return file.relative_to(HERE).as_posix()


@pytest.mark.parametrize("written", CONFIGS, ids=_name)
def test_released_config_loads(written, tmp_path):
    config = tmp_path / "config.toml"
    config.write_text(written.read_text())
    for number, name in enumerate(re.findall('secret_file = "([^"]+)"', config.read_text())):
        secret = tmp_path / name
        secret.parent.mkdir(exist_ok=True)
        secret.write_text(f"lab secret {number}")
        secret.chmod(0o600)
    assert load_config(config).targets


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("written", COMMANDS, ids=_name)
def test_documented_commands_of_a_release_are_accepted(written, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config.toml").touch()  # as in the manual, for commands that omit it
    understood = []
    monkeypatch.setattr(click.Command, "invoke", lambda command, _: understood.append(command.name))
    for line in written.read_text().splitlines():
        understood.clear()
        with pytest.raises(SystemExit) as ended:
            main(shlex.split(line), prog_name="pyiscsi-target")
        assert (ended.value.code, len(understood) > 1) == (0, True), line


@pytest.mark.slow
@pytest.mark.parametrize("written", EXAMPLES, ids=_name)
async def test_released_example_runs(written, tmp_path, capsys):
    async with serving(config_of(tmp_path), tmp_path) as live:
        host, port = live.address()
        await runpy.run_path(str(written))["main"](f"iscsi://{host}:{port}/{TARGET}")
    assert re.search(r"(?m)^b .*: HeldReservation\(", capsys.readouterr().out)


def test_deprecated_method_warns_with_its_new_name():
    parameters = Parameters()
    with pytest.warns(DeprecationWarning, match="`record` now"):
        parameters.settle("MaxBurstLength", 65536)
    assert parameters.max_burst_length == 65536
