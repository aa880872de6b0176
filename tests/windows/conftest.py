import pytest

from tests.windows.python import windows_python
from tests.windows.shell import commands


@pytest.fixture(scope="session")
def windows():
    return windows_python()


@pytest.fixture
def run(windows):
    with commands(windows) as run_one:
        yield run_one
