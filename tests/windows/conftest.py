import pytest

from tests.windows.python import missing_tools, windows_python
from tests.windows.shell import commands


@pytest.fixture(scope="session")
def windows():
    if missing := missing_tools():
        pytest.skip(f"not installed: {', '.join(missing)}; see scripts/install-test-tools")
    return windows_python()


@pytest.fixture
def run(windows):
    with commands(windows) as run_one:
        yield run_one
