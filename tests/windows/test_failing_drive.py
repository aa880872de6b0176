"""A failing drive below Wine, which turns Linux's errors into those of Windows."""

import asyncio
import errno
import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from pyiscsi_target.client import CommandFailed, Session
from pyiscsi_target.scsi.sense import Asc, SenseKey
from tests.support.storage.backups import content
from tests.support.storage.images import MIB
from tests.support.system.process import run_tool
from tests.support.system.temporary_space import fixture_directory
from tests.windows.python import windows_python
from tests.windows.server import serving
from tests.windows.shell import run_inside
from tests.windows.test_server import DATA, ONE_DISK, TARGET

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.name == "nt", reason="the errors are injected below Wine"),
]

READ_STATE = """
import pathlib, sys
from pyiscsi_target.state.state_file import read_copy
read_copy(pathlib.Path(sys.argv[1]))
"""
NO_SPACE = SenseKey.DATA_PROTECT, Asc.SPACE_ALLOCATION_FAILED_WRITE_PROTECT


@pytest.fixture(scope="module")
def windows(tmp_path_factory):
    """Windows' Python. Wine's server loads the library too, because it performs the syncs."""
    directory = tmp_path_factory.mktemp("drive")
    library, source = directory / "failing_drive.so", Path(__file__).with_name("failing_drive.c")
    run_tool(["cc", "-shared", "-fPIC", "-o", library, source])
    variables = {"LD_PRELOAD": str(library), "FAILING_DRIVE": str(directory / "rule")}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        with (
            fixture_directory(tmp_path_factory, "wine") as prefix,
            windows_python(prefix) as python,
        ):
            yield python


@contextmanager
def failing(call, number, offset_bytes=0, name="/data.img"):
    rule = Path(os.environ["FAILING_DRIVE"])
    rule.write_text(f"{call} {number} {offset_bytes} {name}")
    try:
        yield
    finally:
        rule.unlink()


@pytest.fixture
def config(windows, tmp_path):
    (tmp_path / "data.img").write_bytes(content(1, 4 * MIB))
    (tmp_path / "lab.toml").write_text(ONE_DISK.replace('"ram:"\nsize = "1 MiB"', '"data.img"'))
    return windows.path(tmp_path / "lab.toml")


async def sense_of(command):
    with pytest.raises(CommandFailed) as raised:
        await command
    sense = raised.value.result.sense
    assert sense is not None
    return sense.key, Asc((sense.asc, sense.ascq))


def test_backup_saves_all_but_the_unreadable_page(windows, run, config, tmp_path):
    with failing("read", errno.EIO, MIB):
        output = run("backup", config, windows.path(tmp_path / "backups"), status=1)
    assert "16 KiB" in output
    assert any(tmp_path.glob("backups/2*/*/data.*"))


def test_initiator_gets_the_same_sense_as_on_linux(windows, config):
    async def use(portal):
        async with Session.connect(portal, TARGET) as session:
            await session.ready(0)
            await session.write(0, 0, DATA)
            with failing("read", errno.EIO, MIB):
                sense = await sense_of(session.read(0, MIB // 512, 8))
                assert sense == (SenseKey.MEDIUM_ERROR, Asc.UNRECOVERED_READ_ERROR)
            with failing("write", errno.EIO):
                sense = await sense_of(session.write(0, 0, DATA))
                assert sense == (SenseKey.MEDIUM_ERROR, Asc.PERIPHERAL_DEVICE_WRITE_FAULT)
            with failing("read", errno.ENXIO, MIB):
                key, _ = await sense_of(session.read(0, MIB // 512, 8))
                assert key == SenseKey.NOT_READY
            await session.write(0, 0, DATA)
            with failing("sync", errno.ENOSPC):
                assert await sense_of(session.flush(0)) == NO_SPACE
            # The cached write may be lost, so no later flush succeeds.
            await sense_of(session.flush(0))

    with serving(windows, config, allowed_error=r"\w+") as (_, portal):
        asyncio.run(use(portal))


def test_unreadable_state_file_counts_as_damaged(windows, tmp_path):
    (tmp_path / "state.json").write_text("{}")
    with failing("read", errno.EIO, name="/state.json"):
        done = run_inside(windows, "-c", READ_STATE, windows.path(tmp_path / "state.json"))
    assert "[WinError 21]" in done.stdout
    assert "DamagedState" in done.stdout
