"""The pytest fixture `iscsi_target`. pytest always loads this module, so its imports are lazy."""

from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .embedded import ServerProcess, Target


@pytest.fixture(scope="session")
def _iscsi_server_process(pytestconfig: pytest.Config) -> Iterator[ServerProcess]:
    from .embedded import ServerProcess

    # The process outlives the first test, which may delete its own working directory.
    with closing(ServerProcess(pytestconfig.invocation_params.dir)) as process:
        yield process


@pytest.fixture
def iscsi_target(_iscsi_server_process: ServerProcess) -> Iterator[Target]:
    """An iSCSI target for one test, with an empty 1 GiB disk: `iscsi_target.url`."""
    from .embedded import Request

    with _iscsi_server_process.serve(Request()) as target:
        yield target
