"""The shell commands work on the pages that start their own server. `guide/` tests the others.

The blocks of a page run in order, in a temporary directory. A server runs in the background, on a
free port, until the next one starts.
"""

import os
import re
import shlex
import shutil
import socket
import sys
import tomllib
from pathlib import Path

import pytest

from tests.docs.guide import later
from tests.docs.guide.chapters import BLOCKS, CHAPTERS, ELSEWHERE, SERVE, TEXTS, commands_of
from tests.support.servers.server import ROOT
from tests.support.servers.shipped_configs import shipped_config
from tests.support.storage.images import MIB
from tests.support.system.process import Child, run_tool

OTHER_LANGUAGES = {"nginx", "dockerfile", "powershell", "python", "text", "toml", "yaml"}
OTHER_LANGUAGES |= {"console", "{eval-rst}"}
FILE_NAME = re.compile(r"# ([\w-]+\.toml)\b")
EXAMPLE_CONFIG = next(text for language, text in BLOCKS["configuration.md"] if language == "toml")
EXISTING_IMAGES = {"migration.md": "data.img"}  # the reader brings these
TIMEOUT_S = 300  # per block: each command starts a process, on a busy machine


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port


class Reader:
    """A user who follows a page, with one terminal for the server and one for commands."""

    def __init__(self, folder):
        self._folder = folder
        self._port = free_port()
        self._server: Child | None = None
        # The folder looks like a clone after `make serve`.
        (folder / ".venv").symlink_to(sys.prefix)
        shutil.copytree(ROOT / "examples", folder / "examples")
        lab = shipped_config("lab.toml")
        config = folder / "configs" / "local.toml"
        config.parent.mkdir()
        config.write_text(lab.replace(":3260", f":{self._port}"), encoding="utf-8")
        shutil.copy(ROOT / "pyproject.toml", folder)
        self._env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "CONFIG": str(config),  # what `make serve` serves
        }

    def write(self, name, text):
        """Write a file of the page. A server config gets free ports, unless it has [server]."""
        if "[targets." in text and "[server]" not in text:
            ports = f'portals = ["127.0.0.1:{self._port}"]\nweb = "127.0.0.1:0"'
            text = f"[server]\n{ports}\n{text}"
        path = self._folder / name
        path.write_text(text, encoding="utf-8")
        path.chmod(0o600)

    def run(self, commands):
        """Run a shell block. If it starts a server, wait until the server is ready."""
        commands = commands.replace("iscsi://127.0.0.1", f"iscsi://127.0.0.1:{self._port}")
        portal = f"--portal 127.0.0.1:{self._port}"
        commands = commands.replace("pyiscsi-target init ", f"pyiscsi-target init {portal} ")
        serve = SERVE.search(commands)
        if serve:
            self.stop_server()
        before = commands[: serve.start()] if serve else commands
        script = f"cd {shlex.quote(str(self._folder))}\n{before}\necho; pwd"
        done = run_tool(["bash", "-euxc", script], env=self._env, timeout_s=TIMEOUT_S)
        self._folder = Path(done.stdout.splitlines()[-1])
        if serve:
            make = shlex.join(["make", f"--directory={ROOT}"])
            command = serve[0].partition("#")[0].strip().replace("make", make)
            has_config = ".toml" in command or (self._folder / "config.toml").exists()
            if "pyiscsi-target serve" in command and not has_config:
                command += f" {portal} --web 127.0.0.1:0"
            self._server = Child(
                ["bash", "-c", f"exec {command}"], cwd=self._folder, env=self._env, merge=True
            )
            self._server.wait_for_line(r"event\W+ready", timeout_s=TIMEOUT_S)

    def follow(self, page):
        for language, text in BLOCKS[page]:
            if language == "toml" and (name := FILE_NAME.match(text)):
                self.write(name[1], text)
            if language == "sh" and not ELSEWHERE.match(text):
                self.run(text)

    def stop_server(self):
        if self._server is not None:
            self._server.stop()
            self._server = None


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    reader.stop_server()


WITH_SERVER = [page for page in TEXTS if page not in CHAPTERS and SERVE.search(commands_of(page))]


@pytest.mark.exhaustive
@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("page", WITH_SERVER)
def test_commands_of_each_page_succeed(reader, page):
    if page in EXISTING_IMAGES:
        reader.write(EXISTING_IMAGES[page], "x" * MIB)
    reader.follow(page)


@pytest.mark.exhaustive
@pytest.mark.timeout(2 * TIMEOUT_S)
def test_network_boot_can_reset_a_machine_after_an_update(reader, tmp_path):
    page = "how-to/network-boot.md"
    reader.follow(page)
    config = tmp_path / "diskless.toml"
    text = config.read_text(encoding="utf-8").replace("golden.vhdx", "golden2.vhdx")
    config.write_text(re.sub(r"(room\d)\.vhdx", r"\1-v2.vhdx", text), encoding="utf-8")
    reader.run(later.inline(TEXTS[page], "reload diskless.toml"))
    reader.run(later.block(TEXTS[page], "On the server, after the reload"))
    (reset,) = (text for _, text in BLOCKS[page] if "disk restore" in text)
    reader.run(reset)


@pytest.mark.slow
def test_the_guide_builds_the_same_target_on_an_empty_server(reader, tmp_path):
    (block,) = (text for _, text in BLOCKS["first-lab.md"] if "target add" in text)
    reader.run("pyiscsi-target serve")
    reader.run(block)
    config = tomllib.loads((tmp_path / "config.toml").read_text(encoding="utf-8"))
    assert config["targets"] == tomllib.loads(EXAMPLE_CONFIG)["targets"]


@pytest.mark.exhaustive
def test_make_serve_starts_a_server(reader):
    """In CI, scripts/test-other-machine runs `make serve`."""
    (block,) = (text for _, text in BLOCKS["README.md"] if "make serve" in text)
    reader.run(block)
    reader.run("pyiscsi-target health --config configs/local.toml")


def test_the_guide_runs_every_command_of_the_quick_start():
    quick_start = re.sub("(?m)^make .*\n", "", commands_of("README.md")).splitlines()
    in_guide = [line for line in commands_of("first-lab.md").splitlines() if line in quick_start]
    assert in_guide == quick_start


def test_no_warning_is_nested():
    """GitHub would show it as an ordinary quotation."""
    assert [page for page, text in TEXTS.items() if " > [!" in text] == []


def test_the_quick_start_leaves_the_clone_before_it_creates_disks():
    """There, `git clean` would delete them."""
    (block,) = (text for _, text in BLOCKS["README.md"] if "pyiscsi-target init" in text)
    assert "cd ~/" in block.partition("pyiscsi-target")[0]


@pytest.mark.slow
def test_the_example_config_is_that_of_the_quick_start(tmp_path):
    (command,) = re.findall("^pyiscsi-target (init .*)", TEXTS["README.md"], re.MULTILINE)
    config = tmp_path / "config.toml"
    run_tool([sys.executable, "-m", "pyiscsi_target", *command.split(), config])
    assert tomllib.loads(config.read_text(encoding="utf-8")) == tomllib.loads(EXAMPLE_CONFIG)


def test_every_block_has_a_language():
    """Otherwise a command could escape the test above."""
    found = {language for blocks in BLOCKS.values() for language, _ in blocks}
    assert found == {"sh", *OTHER_LANGUAGES}
