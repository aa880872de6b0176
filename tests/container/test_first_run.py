"""From `docker run` to a cluster's storage, with nothing but a browser on another computer."""

import os
from functools import partial

import pytest

from tests.container.base_image import TIMEOUT_S
from tests.support.frontends.first_run import (
    be_notified_of_failed_backup,
    set_up_back_up_and_restore,
)
from tests.support.frontends.https import PASSWORD
from tests.support.servers.recipients import receiving
from tests.support.system.network import enter, ip, network_namespace

pytestmark = [pytest.mark.external, pytest.mark.timeout(2 * TIMEOUT_S)]  # it may build the image

SERVER, WORKSTATION = "192.0.2.10", "192.0.2.50"


@pytest.fixture
def started(engine, host_network):
    """Start a container on an empty volume, and move the test to another network namespace.

    Yields the container, and a webhook on its loopback address.
    """
    if host_network is None:
        pytest.skip("Docker's containers do not run in the test's network namespace")
    with engine.named_volume() as volume, network_namespace() as workstation:
        ip(f"link add eth0 type veth peer name eth1 netns /proc/{os.getpid()}/fd/{host_network}")
        ip(f"address add {WORKSTATION}/24 dev eth0")
        ip("link set eth0 up")
        enter(host_network)
        ip(f"address add {SERVER}/24 dev eth1")
        ip("link set eth1 up")
        with receiving() as webhook, engine.run(volume) as container:
            enter(workstation)
            yield container, webhook
            assert container.stop() == 0
            assert PASSWORD not in container.process.output
            assert not container.process.matches("level=error"), container.process.output


async def test_an_empty_volume_becomes_a_backed_up_cluster_in_a_remote_browser(started):
    container, webhook = started
    setup_link = container.process.wait_for_line(r"^https://\S+#setup=\S+", timeout_s=120)[0]
    assert setup_link.startswith(f"https://{SERVER}:9860/")
    make_read_only = partial(container.execute, "chmod", "-R", "a-w", "/config/backups")
    notify = partial(
        be_notified_of_failed_backup, webhook=webhook, break_destination=make_read_only
    )
    await set_up_back_up_and_restore(setup_link, then=notify)
