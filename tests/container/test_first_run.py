"""From `docker run` to a cluster's storage, with a browser and Prometheus on another computer."""

import os
import re
import shutil
import time
from contextlib import contextmanager
from functools import partial

import pytest

from tests.container.base_image import TIMEOUT_S
from tests.support.frontends.first_run import (
    be_notified_of_failed_backup,
    set_up_back_up_and_restore,
)
from tests.support.frontends.https import PASSWORD
from tests.support.frontends.recovery import recover_server_and_deleted_disk
from tests.support.servers.recipients import receiving
from tests.support.servers.server import ROOT
from tests.support.system.network import enter, ip, network_namespace
from tests.support.system.process import child, run_tool, tool

pytestmark = [pytest.mark.external, pytest.mark.timeout(2 * TIMEOUT_S)]  # it may build the image

SERVER, WORKSTATION = "192.0.2.10", "192.0.2.50"
USER = 1000  # of the container


@pytest.fixture
def workstation(host_network):
    """The network namespace of another computer, which is connected to that of the containers."""
    if host_network is None:
        pytest.skip("Docker's containers do not run in the test's network namespace")
    with network_namespace() as workstation:
        ip(f"link add eth0 type veth peer name eth1 netns /proc/{os.getpid()}/fd/{host_network}")
        ip(f"address add {WORKSTATION}/24 dev eth0")
        ip("link set eth0 up")
        enter(host_network)
        ip(f"address add {SERVER}/24 dev eth1")
        ip("link set eth1 up")
        yield workstation


@contextmanager
def new_container(engine, backups, host_network, workstation):
    """Start a container on an empty volume, and move the test to the workstation meanwhile.

    Yields the container and its setup link.
    """
    with engine.named_volume() as volume, engine.run(volume, backups=backups) as container:
        enter(workstation)
        setup_link = container.process.wait_for_line(r"^https://\S+#setup=\S+", timeout_s=120)[0]
        assert setup_link.startswith(f"https://{SERVER}:9860/")
        yield container, setup_link
        assert container.stop() == 0
        assert PASSWORD not in container.process.output
        assert not container.process.matches("level=error"), container.process.output
        enter(host_network)


@pytest.mark.exhaustive
async def test_a_cluster_is_set_up_backed_up_and_recovered_in_a_remote_browser(
    engine, host_network, workstation, tmp_path
):
    """The second container has only the backup drive of the first."""
    os.chown(tmp_path, USER, USER)
    start = partial(new_container, engine, tmp_path, host_network, workstation)
    with receiving() as webhook, start() as (container, setup_link):
        make_read_only = partial(container.execute, "chmod", "a-w", "/config/backups")
        notify = partial(
            be_notified_of_failed_backup, webhook=webhook, break_destination=make_read_only
        )
        cluster = await set_up_back_up_and_restore(setup_link, then=notify)
        container.execute("chmod", "u+w", "/config/backups")
    with start() as (_, setup_link):
        await recover_server_and_deleted_disk(setup_link, cluster)


@pytest.mark.exhaustive
def test_the_manuals_prometheus_job_scrapes_from_another_computer(
    engine, host_network, workstation, tmp_path
):
    manual = (ROOT / "docs/how-to/prometheus.md").read_text(encoding="utf-8")
    manual = manual.replace("192.168.1.10", SERVER)
    (job,) = re.findall(r"```yaml\n(rule_files:.*?)```", manual, re.DOTALL)
    config = tmp_path / "prometheus.yml"
    config.write_text("global: {scrape_interval: 2s}\n" + job.replace("/etc/prometheus/", ""))
    shutil.copy(ROOT / "configs/alerts.yml", tmp_path)
    address = "127.0.0.1:9090"  # in the workstation's network
    with new_container(engine, None, host_network, workstation) as (container, _):
        for name, copy in (("certificate.pem", "pem"), ("token", "token")):
            content = container.execute("cat", f"config.state/web/{name}").stdout
            (tmp_path / f"pyiscsi-target.{copy}").write_text(content)
        command = [tool("prometheus"), f"--config.file={config}", f"--web.listen-address={address}"]
        with child([*command, f"--storage.tsdb.path={tmp_path}/data"], merge=True) as prometheus:
            prometheus.wait_for_line("Server is ready", timeout_s=120)
            query = ["promtool", "query", "instant", f"http://{address}", "up"]
            while "=>" not in (result := run_tool(query).stdout):
                time.sleep(0.5)
            assert "=> 1" in result
