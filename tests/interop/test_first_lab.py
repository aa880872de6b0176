"""Each documented start leads to a finished lab, through the real command line.

The story runs in its own network namespace, so that the ports and addresses are the README's.
"""

import asyncio
import re
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session, discover
from pyiscsi_target.config.editing.create import create_appliance_config
from pyiscsi_target.config.load import load_config
from tests.support.servers.server import ROOT
from tests.support.servers.shipped_configs import shipped_config
from tests.support.surroundings.fixed_machine import child_environment
from tests.support.system.network import ip, network_namespace
from tests.support.system.process import child, run_tool

pytestmark = pytest.mark.slow

PROGRAM = [sys.executable, "-m", "pyiscsi_target"]
NETWORK = "192.168.1.0/24"
ADDRESSES = {"node1": "192.168.1.11", "node2": "192.168.1.12", "stranger": "192.168.1.66"}
NODES = ("node1", "node2")
SECRET, OWN_SECRET = "secret-of-nodes", "secret-of-node2"
DATA_LUN, LOGS_LUN = 1, 2
EXPECTED_IN_LOG = "has no targets yet|will not be able to log in again: the target requires CHAP"


class Start(NamedTuple):
    """The command that starts the server, its config, and the options that find that."""

    serve: str
    config: str = "config.toml"
    options: str = ""
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()


def quick_start():
    section = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Quick start")[2]
    block = section.split("```")[1]
    *before, serve = re.findall(r"^pyiscsi-target (.*)", block, re.MULTILINE)
    return Start(serve, before=tuple(before))


def make_serve():
    Path("configs").mkdir()
    Path("configs/lab.toml").write_text(shipped_config("lab.toml"))
    return Start("serve configs/lab.toml", "configs/lab.toml", "--config configs/lab.toml")


def windows_sample():
    Path("windows-cluster.toml").write_text(shipped_config("windows-cluster.toml"))
    allow = "allow node1.lab.example node2.lab.example"
    return Start("serve windows-cluster.toml", "windows-cluster.toml", before=(allow,))


def serve_image():
    return Start(f"serve quorum.vhdx data.vhdx --size 1GiB --allow {NETWORK}", "quorum.toml")


def empty_server():
    create_appliance_config(Path("config.toml"))
    setup = (f"target add cluster --allow {NETWORK}", "disk add quorum 1GiB", "disk add data 1GiB")
    return Start("serve config.toml", after=setup)


def iqn(host):
    return f"iqn.1991-05.com.microsoft:{host}.lab.example"


def require_warnings(lines, patterns):
    assert len(lines) == len(patterns), lines
    for line, pattern in zip(sorted(lines), patterns, strict=True):
        assert re.search(pattern, line), line


class Lab:
    """A server, and the hosts that try to use it."""

    def __init__(self, start, processes):
        self.start = start
        self.processes = processes
        self.secrets = {}

    async def run(self, command, *warnings, stdin=""):
        """Run a command that must succeed with exactly these warnings."""
        done = await asyncio.to_thread(
            subprocess.run,
            [*PROGRAM, *shlex.split(f"{command} {self.start.options}")],
            input=stdin,
            capture_output=True,
            text=True,
            env=child_environment({}),
        )
        assert done.returncode == 0, done.stderr
        require_warnings(done.stderr.splitlines(), warnings)

    def serve(self, command, *warnings):
        self.server = self.processes.enter_context(child([*PROGRAM, *shlex.split(command)]))
        self.server.wait_for_line("event=ready", timeout_s=120)
        messages = [line for line in self.server.lines if not line.startswith("time=")]
        require_warnings(messages, warnings)

    def stop(self):
        assert self.server.stop() == 0
        for warning in self.server.matches("event=(config|reload)_warning"):
            assert re.search(EXPECTED_IN_LOG, warning.string)

    def log_in(self, host):
        """A connection to a local address also comes from that address."""
        secret = self.secrets.get(host)
        credentials = secret and Credentials("initiator", secret.encode())
        initiator = Initiator(iqn(host), credentials=credentials)
        return Session.connect(Portal(ADDRESSES[host]), self.target, initiator)

    @asynccontextmanager
    async def connected_nodes(self):
        async with AsyncExitStack() as sessions:
            yield [await sessions.enter_async_context(self.log_in(node)) for node in NODES]

    async def require_denied(self, host):
        with pytest.raises(LoginRefused):
            await self.log_in(host)

    def qemu_io(self, host, lun, command):
        options = f"driver=iscsi,transport=tcp,portal={ADDRESSES[host]},target={self.target}"
        options += f",lun={lun},initiator-name={iqn(host)}"
        objects = []
        if host in self.secrets:
            objects = ["--object", f"secret,id=chap,data={self.secrets[host]}"]
            options += ",user=initiator,password-secret=chap"
        run_tool(["qemu-io", *objects, "--image-opts", options, "-c", command])

    def write(self, pattern, lun=DATA_LUN, offset="1M"):
        self.qemu_io("node1", lun, f"write -P {pattern} {offset} 64k")

    def require_data(self, pattern, lun=DATA_LUN, offset="1M"):
        for node in NODES:
            self.qemu_io(node, lun, f"read -P {pattern} {offset} 64k")


@pytest.fixture(params=[quick_start, make_serve, windows_sample, serve_image, empty_server])
def lab(request, tmp_path, monkeypatch):
    (tmp_path / "iscsi").mkdir()
    monkeypatch.chdir(tmp_path / "iscsi")
    with network_namespace(), ExitStack() as processes:
        ip("link add lan up type bridge")
        for address in ADDRESSES.values():
            ip(f"address add {address}/32 dev lan")
        yield Lab(request.param(), processes)


async def begin(lab):
    for command in lab.start.before:
        await lab.run(command)
    lab.serve(lab.start.serve)
    for command in lab.start.after:
        await lab.run(command)
    (target,) = await discover(Portal(ADDRESSES["node1"]), Initiator(iqn("node1")))
    lab.target = target.name
    lab.write(1)
    lab.require_data(1)


async def tighten(lab):
    rules = load_config(Path(lab.start.config)).targets[lab.target].initiators
    networks = [str(rule) for rule in rules if rule.address]
    async with lab.connected_nodes():
        await lab.run("allow node1.lab.example node2.lab.example")
        lockouts = [f"{node}.* will not be able to log in again" for node in NODES]
        await lab.run("target secret --stdin", *lockouts, stdin=SECRET)
    for host in ADDRESSES:
        await lab.require_denied(host)
        lab.secrets[host] = SECRET
    if networks:
        lab.qemu_io("stranger", DATA_LUN, "read -P 1 1M 64k")

    await lab.run(f"target change {lab.target} --initiator node2 --chap-stdin", stdin=OWN_SECRET)
    await lab.require_denied("node2")
    lab.secrets["node2"] = OWN_SECRET
    async with lab.connected_nodes() as sessions:
        for network in networks:
            await lab.run(f"deny {network}")
        for session in sessions:
            await session.ready(DATA_LUN)
    await lab.require_denied("stranger")
    lab.require_data(1)


async def add_and_protect_disks(lab):
    async with lab.connected_nodes():
        await lab.run("disk add logs 1GiB")
        await lab.run("disk resize logs 2GiB")
        lab.write(2, LOGS_LUN, "2047M")
        await lab.run("disk snapshot before quorum data logs")
    lab.write(3)
    await lab.run("disk restore before quorum data logs")
    lab.require_data(1)
    lab.write(4)
    async with lab.connected_nodes():
        await lab.run("backup ../backups")
    lab.write(5)


@pytest.mark.exhaustive(after=1)
async def test_documented_start_leads_to_a_finished_lab(lab):
    serve = lab.start.serve
    has_images = ".vhdx" in serve
    await begin(lab)
    await tighten(lab)
    if has_images:
        lab.stop()
        lab.serve(serve, f"no entry for {NETWORK}")
        await lab.require_denied("stranger")
    await add_and_protect_disks(lab)

    lab.stop()
    if has_images:  # the config now has a further disk
        refusal = run_tool([*PROGRAM, *shlex.split(serve)], check=False)
        assert refusal.returncode == 2
        serve = refusal.stderr.partition("run: pyiscsi-target ")[2]
    lab.serve(serve)
    lab.require_data(5)
    await lab.run("backups restore ../backups data --alone")
    lab.require_data(4)
    lab.require_data(2, LOGS_LUN, "2047M")
    await lab.require_denied("stranger")
    lab.stop()
