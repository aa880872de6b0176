"""The recorded example runs qemu-io without checking that it is installed."""

import pytest

from tests.support.system.process import tool


@pytest.fixture(autouse=True)
def _qemu_io():
    tool("qemu-io")
