"""Server processes for the interop tests, which must end with their test."""

import contextlib

import pytest

from tests.support.servers.server import serving
from tests.support.system.process import Child


@pytest.fixture
def serve(tmp_path):
    """A function that starts a server. Each must stop with exit status 0 after the test."""
    with contextlib.ExitStack() as stack:
        count = 0

        def start(setup):
            nonlocal count
            directory = tmp_path / f"server{count}"
            directory.mkdir()
            count += 1
            return stack.enter_context(serving(setup, directory))

        yield start


@pytest.fixture(autouse=True)
def nothing_left_running():
    before = set(Child.alive)
    yield
    assert Child.alive <= before, "a child process still runs after its test"
