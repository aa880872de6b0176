"""No operation that reopens, reattaches or recovers a disk changes a key that it does not name.

The keys come from the model. A new one needs a value here unless it is a flag, and must then
survive every operation or be listed as an exception of it.
"""

import asyncio
import shutil
from contextlib import AsyncExitStack
from itertools import product

import pytest

from pyiscsi_target.cli.serve.images import Options, config_for
from pyiscsi_target.config.editing.create import state_dir_for
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import DiskConfig
from tests.support.frontends.commands import change, fails, succeeds
from tests.support.servers.live import config_of, serving

FIELDS = {field.alias or name: field for name, field in DiskConfig.model_fields.items()}
NOT_APPLICABLE = {
    "cdrom": "it determines most other keys",
    "data_pool": "it only creates a Ceph image",
}
VALUES = {
    "path": "data.vhdx",
    "description": "A note",
    "format": "vhdx",
    "block_size": 4096,
    "physical_block_size": 8192,
    "size": "4 MiB",
    "kind": "fixed",
    "differencing_of": "parent.vhdx",
    "io_route": "threads",
    "space_limit": "1 GiB",
    "space_warning": 1000001,
    "max_iops": 5000,
    "max_throughput": "999 MB/s",
    "vendor": "VENDOR",
    "product": "Product",
    "revision": "0002",
    "serial": "SERIAL-1",
    "naa": "naa.6001405f2a3b4c5d6e7f8091a2b3c4d5",
    "eui64": "eui.3766663562363837",
    "t10_id": "VENDOR  ID-1",
} | {key: not field.default for key, field in FIELDS.items() if field.annotation is bool}

# Some keys exclude each other, so each variant of the disk omits these.
VARIANTS = {
    "fixed": {"differencing_of", "copy_offload", "read_only", "discard_on_exit"},
    "child": {"size", "kind", "odx", "read_only", "discard_on_exit"},
    "read-only": {"size", "kind", "odx", "space_limit", "discard_on_exit"},
    "discarding": {"size", "kind", "odx", "space_limit", "read_only"},
}


class Lab(AsyncExitStack):
    """A server with the disk "data"."""

    def __init__(self, directory, variant):
        super().__init__()
        self.directory = directory
        self.backups = directory.with_name("backups")
        self.file = directory / "config.toml"
        omitted = VARIANTS[variant] | NOT_APPLICABLE.keys()
        self.keys = {key: VALUES[key] for key in FIELDS if key not in omitted}

    def configure(self, **changes):
        config_of(self.directory, disks={"data": self.keys | changes})

    async def start(self):
        self.live = await self.enter_async_context(serving(load_config(self.file), self.directory))
        self.live.allowed_error = ("reload_failed", "disk_file_lost")

    async def run(self, command, *more):
        await change(self.file, *command.split(), *more)

    def settings(self):
        """Return the disk's keys, and verify that the server uses those in the file."""
        configured = load_config(self.file).disks["data"].model_dump(by_alias=True)
        disk = self.live.app._disks.by_name["data"]
        assert disk.why_not_ready is None
        assert not disk.is_file_lost
        for config in (disk.config, disk.backend.config, disk.full_config.disks["data"]):
            assert config.model_dump(by_alias=True) == configured
        for key, value in configured.items():
            assert getattr(disk.unit.settings, key, value) == value, key
        assert disk.unit.mode.write_cache_enabled == configured["write_cache"]
        return configured


async def reattach(lab):
    await lab.run("disk detach data")
    await lab.run("disk attach", lab.directory / "data.vhdx")


async def reattach_without_server(lab):
    await lab.aclose()
    await reattach(lab)
    await lab.start()


async def return_with_init(lab):
    await lab.run("disk detach data")
    await lab.aclose()
    lab.file.unlink()
    (lab.directory / "state").rename(state_dir_for(lab.file))
    await succeeds("init", lab.file, "--disk", lab.directory / "data.vhdx", "--portal=127.0.0.1:0")
    await lab.start()


async def return_with_serve(lab):
    images = [lab.directory / "other.img", lab.directory / "data.vhdx"]
    await lab.run("disk attach --size=1M", images[0])
    await lab.run("disk detach data")
    await lab.aclose()
    assert await asyncio.to_thread(config_for, images, Options()) == lab.file
    await lab.start()


async def reopen(lab):
    await lab.run("disk change data --set io_route=auto")


async def fail_reload(lab):
    lab.configure(path="missing/data.vhdx", write_cache=True)
    await fails("reload", lab.file, status=1)
    lab.configure()


async def remap(lab):
    await lab.run("disk unmap data")
    await lab.run("disk map data")


async def rename(lab):
    await lab.aclose()
    await lab.run("disk rename data other")
    await lab.run("disk rename other data")
    await lab.start()


async def rescue(lab):
    (lab.directory / "data.vhdx").unlink()
    await lab.run("disk rescue data")


async def use_snapshot(lab):
    for command in ("snapshot", "restore", "delete-snapshot"):
        await lab.run(f"disk {command} one data")


async def restore_in_place(lab):
    await lab.run("backup", lab.backups)
    await lab.run("backups restore", lab.backups, "data")


async def restore_deleted_disk(lab):
    await lab.run("backup", lab.backups)
    await lab.run("disk detach data")
    (lab.directory / "data.vhdx").unlink()
    await lab.run("backups restore", lab.backups, "data")


async def lose_server(lab):
    await lab.run("backup", lab.backups)
    await lab.aclose()
    shutil.rmtree(lab.directory)
    lab.directory.mkdir()


async def recover_server(lab):
    await lose_server(lab)
    config_of(lab.directory, disks={}, targets={})
    await lab.start()
    await lab.run("backups restore-server", lab.backups)


async def restore_server(lab):
    await lose_server(lab)
    await succeeds("restore", lab.backups, lab.directory, "--original-format", "--yes")
    await lab.start()


FOR_FIRST_USE = {"size", "kind", "ignore_children"}
NOT_REATTACHED = FOR_FIRST_USE | {
    *("format", "close_when_unmapped"),  # options of the command
}
NOT_RECOVERED = FOR_FIRST_USE | {"path", "format", "differencing_of"}  # it has a new image
EXCEPTIONS = {
    reattach: NOT_REATTACHED,
    reattach_without_server: NOT_REATTACHED,
    return_with_init: NOT_REATTACHED,
    return_with_serve: NOT_REATTACHED,
    reopen: {"io_route"},
    fail_reload: set(),
    remap: set(),
    rename: set(),
    rescue: set(),
    use_snapshot: set(),
    restore_in_place: set(),
    restore_deleted_disk: NOT_RECOVERED,
    recover_server: NOT_RECOVERED,
    restore_server: NOT_RECOVERED,
}
REFUSED = {
    ("read-only", restore_in_place),
    ("discarding", restore_in_place),
    ("discarding", use_snapshot),
}


def test_every_key_differs_from_its_default_in_a_variant():
    assert not set.intersection(*VARIANTS.values())
    for key in FIELDS.keys() - NOT_APPLICABLE.keys():
        assert VALUES[key] != FIELDS[key].default


@pytest.mark.exhaustive(after=12)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("variant", "operation"),
    [case for case in product(VARIANTS, EXCEPTIONS) if case not in REFUSED],
)
async def test_operation_changes_only_its_exceptions(tmp_path, variant, operation):
    await check_operation(tmp_path, variant, operation)


@pytest.mark.parametrize("operation", [return_with_init, return_with_serve])
async def test_read_only_disk_returns_with_its_settings(tmp_path, operation):
    await check_operation(tmp_path, "read-only", operation)


async def check_operation(tmp_path, variant, operation):
    async with Lab(tmp_path / "lab", variant) as lab:
        lab.directory.mkdir()
        if parent := lab.keys.get("differencing_of"):
            await succeeds(
                "disk", "create", lab.directory / parent, "--size=4M", "--sector-size=4096"
            )
        lab.configure()
        await lab.start()
        before = lab.settings()
        await operation(lab)
        after = lab.settings()
    changed = {key for key in FIELDS if before[key] != after[key]}
    assert changed == EXCEPTIONS[operation] & lab.keys.keys()
