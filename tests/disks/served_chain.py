"""A served disk with two snapshots, and the ways in which it can lose their files."""

import asyncio
import os
import shlex
import shutil
from contextlib import asynccontextmanager

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import fails, succeeds
from tests.support.frontends.disk_commands import done
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import read_image

DATA = b"".join(bytes([value]) * 512 for value in (1, 2, 3))


async def data_in(image):
    return (await asyncio.to_thread(read_image, image))[: len(DATA)]


class Chain:
    """Disk "data" with one block in each of the snapshots "one" and "two", and in its image."""

    def __init__(self, directory, suffix="vhdx"):
        self.directory = directory
        self.config = directory / "config.toml"
        self.disk = {"path": f"disks/data.{suffix}", "size": "4 MiB"}
        self.image = directory / self.disk["path"]
        self.one, self.two = (self.image.with_stem(f"data@{name}") for name in ("one", "two"))
        self.edit()

    def edit(self, initiators=("*",), **changes):
        disks, targets = {"data": self.disk | changes}, {TARGET: {"initiators": [*initiators]}}
        config_of(self.directory, disks=disks, targets=targets)

    @asynccontextmanager
    async def served(self):
        async with serving(load_config(self.config), self.directory) as self.live:
            self.live.allowed_error = ("disk_file_lost", "disk_not_ready", "reload_")
            yield self.live

    async def fill(self):
        for lba, snapshot in enumerate(("one", "two", None)):
            peer = await self.live.log_in()
            data = DATA[512 * lba :][:512]
            assert not (await peer.command(write_16(lba, 1, fua=True), data=data)).status
            await peer.log_out()
            if snapshot:
                await self.succeeds(f"disk snapshot {snapshot} data")

    async def write(self, lba, data):
        peer = await self.live.log_in()
        assert not (await peer.command(write_16(lba, len(data) // 512), data=data)).status
        await peer.log_out()

    async def read(self):
        peer = await self.live.log_in()
        data = (await peer.command(read_16(0, 3), read_bytes=len(DATA))).data
        await peer.log_out()
        return data

    async def stored(self):
        """Return what the disk would hold after a restart."""
        return await data_in(self.image)

    async def succeeds(self, command):
        return await succeeds(*shlex.split(command), "--config", self.config)

    async def fails(self, command):
        return await fails(*shlex.split(command), "--config", self.config, status=1)

    async def alerts(self):
        status = await asyncio.to_thread(ask, self.directory / "state", "status")
        return [alert for alert in status["alerts"] if alert["disk"]]

    async def paste(self, command):
        return await succeeds(*shlex.split(command)[1:])

    async def rescue(self):
        (alert,) = await self.alerts()
        assert alert["kind"] == "disk_file_lost"
        await self.paste(alert["command"])
        assert await self.alerts() == []


@asynccontextmanager
async def filled(directory, suffix="vhdx"):
    chain = Chain(directory, suffix)
    async with chain.served():
        await chain.fill()
        yield chain


def delete(file):
    file.unlink()


def move_to_another_drive(file, target):
    os.utime(file, (1e9, 1e9))
    shutil.copy2(file, target)
    file.unlink()


def trash(file):
    file.rename(file.parent.parent / f"{file.name} (deleted)")


def other_image(file):
    """Create an unrelated image that has the length of `file`."""
    other = file.with_stem("other")
    done("create", other, "--size", "4MiB")
    content = other.read_bytes()
    footer = content[-512:] if file.suffix == ".vhd" else b""
    other.write_bytes(content.ljust(file.stat().st_size - len(footer), b"\0") + footer)
    return other


def replace(file):
    other_image(file).replace(file)


def trash_and_replace(file):
    other = other_image(file)
    trash(file)
    other.replace(file)


def sync(file, extra=b""):
    """Replace a file with a copy that has another time, as a sync tool does."""
    copy = file.with_name("copy")
    copy.write_bytes(file.read_bytes() + extra)
    copy.chmod(file.stat().st_mode)
    copy.replace(file)


def lengthen(file):
    sync(file, bytes(1 << 20))


def golden_lab(directory):
    """Configure the disks "a" and "b" as children of the read-only disk "golden"."""
    done("create", directory / "golden.vhdx", "--size", "4MiB")
    disks = {name: {"path": f"{name}.vhdx", "differencing_of": "golden.vhdx"} for name in "ab"}
    config_of(directory, disks=disks | {"golden": {"path": "golden.vhdx", "read_only": True}})
