import asyncio

import pytest

from tests.support.storage.cold_file import PAGE, cold_file
from tests.support.system.small_file_system import small_file_system


@pytest.fixture
async def direct_file(tmp_path, fast_drive):
    """A `cold_file` on its own ext4 file system, which supports direct I/O."""
    with small_file_system(tmp_path) as mounted:
        opened = cold_file(mounted)
        assert opened.direct_alignment_bytes == PAGE
        yield opened
        await asyncio.gather(opened.close(), return_exceptions=True)
