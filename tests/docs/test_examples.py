"""The shell commands in the documentation work.

The `sh` blocks of a page run in order, in a temporary directory. A TOML block that starts with a
file name (`# config.toml`) is written to that file. A server runs in the background, on a free
port, until the next one starts. A page that starts none gets the quick start's lab. The chapters of
the guide share one lab, so `guide/` tests them.

A block that cannot run here says where to run it in its first line: `# On the ESXi host`.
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

from tests.docs.guide.chapters import CHAPTERS, ELSEWHERE
from tests.support.servers.server import ROOT
from tests.support.servers.shipped_configs import shipped_config
from tests.support.storage.images import MIB
from tests.support.system.process import Child, run_tool

BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TEXTS = {
    path.relative_to(ROOT).as_posix().removeprefix("docs/"): path.read_text(encoding="utf-8")
    for pattern in ("*.md", "docs/*.md", "docs/*/*.md")
    for path in sorted(ROOT.glob(pattern))
}
PAGES = {name: BLOCK.findall(text) for name, text in TEXTS.items()}
OTHER_LANGUAGES = {"nginx", "dockerfile", "powershell", "python", "text", "toml", "yaml"}
OTHER_LANGUAGES |= {"{eval-rst}"}
FILE_NAME = re.compile(r"# ([\w-]+\.toml)\b")
EXAMPLE_CONFIG = next(text for language, text in PAGES["configuration.md"] if language == "toml")
SERVE = re.compile(r"^(make serve(?: +#.*)?|\S*pyiscsi-target serve(?: .*[^&\n])?)$", re.MULTILINE)
EXISTING_IMAGES = {"migration.md": "data.img"}  # the reader brings these
EARLIER_STEPS = {
    "how-to/emergencies.md": "echo YOUR.CHAP.SECRET |"
    " pyiscsi-target target change cluster --allow node1.lab.example --chap-stdin",
    "how-to/recover-files.md": "pyiscsi-target disk snapshot start; pyiscsi-target backup backups",
    "reference/backup.md": "pyiscsi-target backup backups",
}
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
        config = folder / "configs" / "lab.toml"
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

    def create_lab(self):
        """Write the example config, with free ports, and with access from the server itself."""
        ports = f'portals = ["127.0.0.1:{self._port}"]\nweb = "127.0.0.1:0"'
        text = re.sub("portals = .*", ports, EXAMPLE_CONFIG)
        self.write("config.toml", text.replace("initiators = [", 'initiators = ["127.0.0.1", '))

    def run(self, commands):
        """Run a shell block. If it starts a server, wait until the server is ready."""
        host = re.compile(r"(?:(?<=iscsi://)|(?<=portal=))(127\.0\.0\.1|192\.168\.1\.10)")
        commands = host.sub(f"127.0.0.1:{self._port}", commands)
        portal = f"--portal 127.0.0.1:{self._port}"
        commands = commands.replace("pyiscsi-target init ", f"pyiscsi-target init {portal} ")
        commands = commands.replace("target restore", f"target restore --yes {portal}")  # no prompt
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
                allow = "" if command.endswith("serve") else "--allow 127.0.0.1"  # needs images
                command += f" {allow} {portal} --web 127.0.0.1:0"
            self._server = Child(
                ["bash", "-c", f"exec {command}"], cwd=self._folder, env=self._env, merge=True
            )
            self._server.wait_for_line(r"event\W+ready", timeout_s=TIMEOUT_S)

    def stop_server(self):
        if self._server is not None:
            self._server.stop()
            self._server = None


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    reader.stop_server()


def commands_of(page):
    """Return the page's shell blocks that can run here, joined."""
    blocks = [text for language, text in PAGES[page] if language == "sh"]
    return "".join(text for text in blocks if not ELSEWHERE.match(text))


WITH_COMMANDS = [page for page in PAGES if page not in CHAPTERS and commands_of(page)]
WITH_COMMANDS.sort(key=lambda name: name != "how-to/rate-limits.md")  # short, for `make test`


@pytest.mark.exhaustive(after=2)
@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("page", WITH_COMMANDS)
def test_commands_of_each_page_succeed(reader, page):
    if page in EXISTING_IMAGES:
        reader.write(EXISTING_IMAGES[page], "x" * MIB)
    if not SERVE.search(commands_of(page)):
        reader.create_lab()
        reader.run("pyiscsi-target serve")
    if page in EARLIER_STEPS:
        reader.run(EARLIER_STEPS[page])
    for language, text in PAGES[page]:
        if language == "toml" and (name := FILE_NAME.match(text)):
            reader.write(name[1], text)
        if language == "sh" and not ELSEWHERE.match(text):
            reader.run(text)


@pytest.mark.slow
def test_the_guide_builds_the_same_target_on_an_empty_server(reader, tmp_path):
    (block,) = (text for _, text in PAGES["first-lab.md"] if "target add" in text)
    reader.run("pyiscsi-target serve")
    reader.run(block)
    config = tomllib.loads((tmp_path / "config.toml").read_text(encoding="utf-8"))
    assert config["targets"] == tomllib.loads(EXAMPLE_CONFIG)["targets"]


def test_the_quick_start_leaves_the_clone_before_it_creates_disks():
    """There, `git clean` would delete them."""
    (block,) = (text for _, text in PAGES["README.md"] if "pyiscsi-target init" in text)
    assert "cd ~/" in block.partition("pyiscsi-target")[0]


def test_the_example_config_is_that_of_the_quick_start(tmp_path):
    (command,) = re.findall("^pyiscsi-target (init .*)", TEXTS["README.md"], re.MULTILINE)
    config = tmp_path / "config.toml"
    run_tool([sys.executable, "-m", "pyiscsi_target", *command.split(), config])
    assert tomllib.loads(config.read_text(encoding="utf-8")) == tomllib.loads(EXAMPLE_CONFIG)


def test_every_block_has_a_language():
    """Otherwise a command could escape the test above."""
    found = {language for blocks in PAGES.values() for language, _ in blocks}
    assert found == {"sh", *OTHER_LANGUAGES}
