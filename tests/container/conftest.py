"""The image, built once for all test processes."""

import fcntl
import os

import pytest

from tests.container.engines import Buildah, Docker
from tests.support.system.capabilities import CHOWN, NAMESPACES
from tests.support.system.network import network_namespace

ENGINE = "PYISCSI_TEST_ENGINE"  # "docker" uses this machine's engine and its ports 3260 and 9860


def _shared_directory(tmp_path_factory):
    """Return a temporary directory that all processes of this test run share."""
    base = tmp_path_factory.getbasetemp()
    directory = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "containers"
    directory.mkdir(exist_ok=True)
    return directory


@pytest.fixture(scope="session")
def engine(tmp_path_factory):
    """A container engine that has built the Dockerfile."""
    if os.environ.get(ENGINE) == "docker":
        docker = Docker()
        docker.build()
        return docker
    NAMESPACES.require()
    CHOWN.require()
    directory = _shared_directory(tmp_path_factory)
    buildah = Buildah(directory)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "built").exists():
            buildah.build()
            (directory / "built").touch()
    return buildah


@pytest.fixture
def host_network(engine):
    """The network of the containers. With buildah it is private, so the default ports are free."""
    if isinstance(engine, Docker):
        yield None
        return
    with network_namespace() as network:
        yield network
