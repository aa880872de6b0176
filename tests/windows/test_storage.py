"""File I/O on Windows' own Python: on Windows, or under Wine."""

import pytest

from tests.windows.shell import run_inside, with_stable_creation_times

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SCRIPT = """
import asyncio, sys
from pathlib import Path
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.file.allocation import room_to_grow, space_used
from pyiscsi_target.windows.files import set_sparse
from pyiscsi_target.storage.open import open_image
from tests.support.storage.submitted import submit_read, submit_write

async def main(image):
    create_image(image, NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, 8 << 30))
    blocks = {n << 28: bytes([n + 1]) * 4096 for n in range(32)}
    async with open_image(image, read_only=False) as disk:
        assert type(disk.file.calls).__name__ == "OverlappedCalls"
        assert set_sparse(disk.locked_fd)
        writes = (submit_write(disk, at, data, durable=True) for at, data in blocks.items())
        await asyncio.gather(*writes)
        await disk.write(0, [memoryview(bytearray(blocks[0]))])
        reads = (submit_read(disk, at, 4096) for at in blocks)
        assert await asyncio.gather(*reads) == list(blocks.values())
        assert await disk.available_bytes() > 0
    assert room_to_grow(image, (8 << 30) + 512) == 512
    assert 0 < space_used(image, image.stat()) <= 8 << 30  # Wine reports the length

with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
    runner.run(main(Path(sys.argv[1])))
"""


@pytest.mark.exhaustive
def test_a_thin_image_with_concurrent_io_and_known_free_space(windows, tmp_path):
    image = tmp_path / "thin.img"
    done = run_inside(windows, "-c", SCRIPT, windows.path(image))
    assert done.returncode == 0, done.stdout
    status = image.stat()
    assert getattr(status, "st_file_attributes", 0) & 0x200 or status.st_blocks * 512 < 1 << 20


@pytest.mark.exhaustive
def test_commands_cope_with_files_that_other_programs_have_open(windows, tmp_path):
    done = run_inside(
        with_stable_creation_times(windows, tmp_path),
        *("-m", "pytest", "--noconftest", "-p", "no:cacheprovider"),
        *("--basetemp", windows.path(tmp_path / "inside"), "tests/windows/files_in_use.py"),
    )
    assert done.returncode == 0, done.stdout
