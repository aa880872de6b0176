"""What happens to a server whose files are on a share. This runs inside the guest.

Imports are slow under emulation, so commands run in this process, and the server is a fork of it.
"""

import asyncio
import gc
import json
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from click.testing import CliRunner

import pyiscsi_target.cli.serve.server  # noqa: F401 - or each fork would import it
from pyiscsi_target.cli import main
from pyiscsi_target.client import ClientError, Session, parse_url
from pyiscsi_target.storage.file.os_lock import WRITES, try_lock_byte
from pyiscsi_target.util import files

SHARE, LOCAL = "/run/share", "/run/local"
SECOND_MOUNT = "/run/second"
LBAS = (0, 1024, 3072)  # with holes between them
TIMEOUT_S = 300
CONFIG = """
[server]
portals = ["127.0.0.1:0"]
web = false
[disks.data]
path = "{image}"
size = "2 MiB"
{settings}
[targets."iqn.2026-11.example.test:disks"]
luns = {{ 0 = "data" }}
initiators = ["*"]
"""


def new_directory(parent):
    return Path(tempfile.mkdtemp(dir=parent))


class Lab:
    """A server with the disk "data". Its config and its state are next to the image."""

    def __init__(self, parent, image="data.vhdx", settings=""):
        self.directory = new_directory(parent)
        self.config = self.directory / "config.toml"
        self.config.write_text(CONFIG.format(image=image, settings=settings))

    def run(self, *words, status=0):
        arguments = [*map(str, words), "--config", str(self.config)]
        result = CliRunner().invoke(main, arguments, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result.output

    @contextmanager
    def serving(self):
        """Run the server during the block, and then kill it."""
        ready = new_directory(LOCAL) / "ready.json"
        words = ["serve", str(self.config), "--ready-file", str(ready)]
        server = multiprocessing.get_context("fork").Process(target=main, args=[words])
        server.start()
        try:
            while not ready.exists():
                assert server.is_alive()
                time.sleep(0.2)
            self._url = parse_url(json.loads(ready.read_text())["urls"][0])
            while not json.loads(self.run("status", "--json"))["disks"][0]["ready"]:
                time.sleep(1)
            yield
        finally:
            server.kill()
            server.join()

    def session(self):
        return Session.connect(self._url.portal, self._url.target, timeout_s=TIMEOUT_S)

    async def _transfer(self, block=None):
        async with self.session() as session:
            await session.ready(0)
            if block is not None:
                for lba in LBAS:
                    await session.write(0, lba, block, fua=True)
            return {bytes(await session.read(0, lba, 1)) for lba in LBAS}

    def write(self):
        """Write new content, and return it."""
        block = os.urandom(512)
        assert asyncio.run(self._transfer(block)) == {block}
        return block

    def read(self):
        [block] = asyncio.run(self._transfer())
        return block


def back_up_twice_and_restore(lab, *options):
    destination = new_directory(SHARE)
    for _ in range(2):
        saved = lab.write()
        lab.run("backup", destination, *options)
    lab.write()
    lab.run("backups", "restore", destination, "data")
    assert lab.read() == saved
    return destination


def backups():
    lab = Lab(LOCAL)
    with lab.serving():
        back_up_twice_and_restore(lab)


def life():
    for image in ("data.vhdx", "data.vhd", "data.img"):
        lab = Lab(SHARE, image)
        with lab.serving():
            first = lab.write()
            lab.run("disk", "snapshot", "one", "data")
            lab.write()
            lab.run("disk", "restore", "one", "data")
            assert lab.read() == first
            last = lab.write()
        with lab.serving():
            lab.run("disk", "delete-snapshot", "one", "data")
            assert lab.read() == last
    with lab.serving():
        destination = back_up_twice_and_restore(lab, "--format", "automatic", "--keep", 1)
        last = lab.read()
    (lab.directory / "data.img").unlink()
    lab = Lab(SHARE)
    lab.config.write_text(CONFIG.partition("[disks")[0])
    lab.run("backups", "restore-server", destination)
    [restored] = lab.directory.rglob("data.img")
    lab = Lab(SHARE, restored, "discard_on_exit = true")
    for _ in range(2):
        with lab.serving():
            assert lab.read() == last
            lab.write()


def moved_image():
    lab = Lab(SHARE, "data.img")
    with lab.serving():
        config = lab.config.read_text()
        moved = shutil.move(lab.directory / "data.img", new_directory(LOCAL))
        written = lab.write()
        lab.config.write_text(config.replace("data.img", moved))
        assert "disk rescue" in lab.run("reload", status=1)
        lab.config.write_text(config)
        lab.run("disk", "rescue")
    with lab.serving():
        assert lab.read() == written


def renamed_image():
    lab = Lab(SHARE)
    with lab.serving():
        lab.write()
        (lab.directory / "data.vhdx").rename(lab.directory / "renamed.vhdx")
        written = lab.write()
        assert "copied" in lab.run("disk", "rescue")
    with lab.serving():
        assert lab.read() == written


def leased_snapshot():
    lab = Lab(SHARE)
    with lab.serving():
        written = lab.write()
        assert "nolease" in lab.run("disk", "snapshot", "one", "data", status=1)
        assert lab.read() == written


def second_client():
    lab = Lab(SHARE, "data.img")
    with lab.serving():
        for name in ("one", "two"):
            lab.run("disk", "snapshot", name, "data")
        with open(Path(SECOND_MOUNT, lab.directory.name, "data.img"), "r+b") as file:
            assert not try_lock_byte(file.fileno(), WRITES, shared=False)


def replacement():
    directory = new_directory(SHARE)
    for name in ("old", "new"):
        (directory / name).write_text(name)
    reader = os.open(directory / "old", os.O_RDONLY)
    threading.Timer(5, os.close, [reader]).start()
    files.replace(directory / "new", directory / "old")
    assert (directory / "old").read_text() == "new"


def restart():
    lab = Lab(LOCAL, new_directory(SHARE) / "data.vhdx")
    with lab.serving():
        lab.write()
        subprocess.run(["chroot", "/proc/1/root", "/nas", "restart_smb"], check=True)
        with suppress(ClientError):  # the share is still reconnecting
            lab.write()
        lab.run("reload", "--force")
        written = lab.write()
    with lab.serving():
        assert lab.read() == written


if __name__ == "__main__":
    gc.disable()  # this saves time
    globals()[sys.argv[1]]()
