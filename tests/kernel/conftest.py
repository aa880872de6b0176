"""A guest that the tests share, because booting it is slow."""

import pytest

from tests.kernel.guest import LINUX, QEMU, booted
from tests.support.system.process import tool


@pytest.fixture(scope="session")
def linux(tmp_path_factory):
    """A Linux guest without any sessions."""
    tool(QEMU)  # before the image is built
    with booted(tmp_path_factory.mktemp("linux"), LINUX) as guest:
        yield guest
