"""An edit that finds no server, because that is just starting, is served."""

import sys

import pytest

from tests.support.servers.live import config_of
from tests.support.servers.server import TARGET
from tests.support.system.process import run_tool

# Runs a command after the config has been loaded, and compares the file with what is served.
SERVER = """
import sys
from pathlib import Path
from pyiscsi_target.cli import main
from pyiscsi_target.cli.serve.server import ServerOptions, Supervisor, run_server
from pyiscsi_target.config.load import load_config

class Editing(Supervisor):
    app = None

    def attach(self, app):
        if self.app is None:
            main([*sys.argv[2:], "--config", str(file)], standalone_mode=False)
        self.app = app

    def ready(self):
        print("current:", self.app.running.config.targets == load_config(file).targets)
        self.app.stop()

file = Path(sys.argv[1])
sys.exit(run_server(file, ServerOptions(), Editing()))
"""


@pytest.mark.slow
@pytest.mark.parametrize("words", [("deny", "*"), ("target", "secret")])
def test_edit_after_the_config_was_loaded_is_served(tmp_path, words):
    (tmp_path / "secret").write_text("an-old-secret-16")
    target = {"chap": {"user": "node", "secret_file": "secret"}}
    config_of(tmp_path, server={"web": False}, targets={TARGET: target})
    done = run_tool([sys.executable, "-c", SERVER, str(tmp_path / "config.toml"), *words])
    assert "current: True" in done.stdout
