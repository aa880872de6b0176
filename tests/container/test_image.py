"""The container image works as the manual describes, for new and for existing users."""

import json
import os
import signal
from contextlib import ExitStack

import pytest

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.container.base_image import TIMEOUT_S
from tests.container.engines import IMAGE
from tests.releases.sources import clone_previous
from tests.support.servers.shipped_configs import shipped_config
from tests.support.system.process import run_tool
from tests.support.system.qemu import writing

pytestmark = [
    pytest.mark.external,
    pytest.mark.timeout(2 * TIMEOUT_S),  # the first test builds the image
    pytest.mark.usefixtures("host_network"),
]

READY = r"event=ready\b"
START_S = 120
TARGET = "iqn.2026-11.lab.example:cluster"
NODE = Initiator("iqn.2026-11.lab.example:node1", isid=bytes([0x40, 0, 1, 0x37, 0, 1]))
KEY, TYPE = 0xA1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
URL = f"iscsi://127.0.0.1/{TARGET}/0"


@pytest.fixture(scope="module")
def previous_image(engine, tmp_path_factory):
    """The previous release's image. It is built before the test enters its private network."""
    source = tmp_path_factory.mktemp("previous")
    clone_previous(source)
    image = f"{IMAGE}-previous"
    engine.build(source, image)
    return image


def qemu_io(command):
    run_tool(["qemu-io", "--format=raw", "--cmd", command, URL])


def assert_direct_route(container):
    """Other file systems than ext4 and XFS have no direct route, in a container or outside."""
    file_system = container.execute("findmnt", "--noheadings", "--output=FSTYPE", "/config")
    if file_system.stdout.strip() in ("ext4", "xfs"):
        status = container.execute("pyiscsi-target", "status", "--json")
        (disk,) = json.loads(status.stdout)["disks"]
        assert disk["io_route"] == "direct", disk["io_fallbacks"]


async def log_in():
    session = await Session.connect(Portal("127.0.0.1"), TARGET, NODE)
    await session.ready(0)
    return session


async def test_an_empty_volume_becomes_a_server_whose_data_survives_a_restart(engine):
    with engine.named_volume() as volume:
        with engine.run(volume) as container:
            container.process.wait_for_line(r"^https://\S+:9860/#setup=", timeout_s=START_S)
            assert container.execute("grep", "^Uid:", "/proc/1/status").stdout.split()[1] == "1000"
            container.execute("pyiscsi-target", "target", "add", TARGET, "--allow", "127.0.0.1")
            container.execute("pyiscsi-target", "disk", "add", "data", "64MiB")
            qemu_io("write -f -P 0x5a 1M 1M")
            assert_direct_route(container)
            session = await log_in()
            await Reservations(session, 0).register(KEY)
            await Reservations(session, 0).reserve(KEY, TYPE)
            await session.logout()
            assert container.is_healthy()
            assert container.stop() == 0

        with engine.run(volume) as container:
            container.process.wait_for_line(READY, timeout_s=START_S)
            qemu_io("read -P 0x5a 1M 1M")
            session = await log_in()
            held = await Reservations(session, 0).read_reservation()
            await session.logout()
            assert (held.key, held.type) == (KEY, TYPE)
            assert container.is_healthy()
            assert not container.process.matches("#setup=")  # there is a target to take over

            container.send_signal(signal.SIGSTOP)
            assert not container.is_healthy()
            container.send_signal(signal.SIGCONT)
            assert container.stop() == 0


@pytest.mark.exhaustive
def test_the_previous_release_is_replaced_while_qemu_writes(engine, previous_image):
    with engine.named_volume() as volume, ExitStack() as containers:
        old = containers.enter_context(engine.run(volume, image=previous_image))
        old.process.wait_for_line(READY, timeout_s=START_S)
        old.execute("pyiscsi-target", "target", "add", TARGET, "--allow", "127.0.0.1")
        old.execute("pyiscsi-target", "disk", "add", "data", "64MiB")
        with writing(URL):
            assert old.stop() == 0
            new = containers.enter_context(engine.run(volume))
            new.process.wait_for_line(READY, timeout_s=START_S)
        assert new.is_healthy()


@pytest.mark.exhaustive
def test_an_existing_volume_is_served_and_checked_whatever_its_config_is_called(engine, tmp_path):
    """This is what compose.yaml does, but with a state directory that is harder to find."""
    lab = shipped_config("lab.toml")
    (tmp_path / "lab.toml").write_text(lab.replace('"state"', '"var/lib/state"'), encoding="utf-8")
    (tmp_path / "config.toml").write_text("[server]\n", encoding="utf-8")  # not served
    tmp_path.chmod(0o777)  # without root, the test cannot give it to the container's user
    with engine.run(tmp_path, "serve", "lab.toml") as container:
        container.process.wait_for_line(READY, timeout_s=START_S)
        assert container.is_healthy()
        status = container.execute("pyiscsi-target", "status", "lab.toml", "--json")
        assert json.loads(status.stdout)["server"]["web"] == "http://127.0.0.1:9860/"
        container.execute("rm", "-r", "disks", "var")  # the test's user may not be able to


@pytest.mark.exhaustive
@pytest.mark.parametrize("arguments", ["", "serve data.vhdx --size 1GiB --allow 127.0.0.1"])
def test_the_server_does_not_start_without_a_volume(engine, arguments):
    with engine.run(None, *arguments.split(), read_only=False) as container:
        assert container.process.wait(timeout_s=START_S) != 0
        assert "--volume DIRECTORY:/config" in container.process.output


@pytest.mark.exhaustive
def test_a_bind_mount_of_another_user_is_left_alone_and_the_remedy_is_printed(engine, tmp_path):
    if os.getuid() == 1000:
        pytest.skip("the test's directory belongs to the container's user")
    tmp_path.chmod(0o755)
    with engine.run(tmp_path) as container:
        assert container.process.wait(timeout_s=START_S) != 0
        assert "`sudo chown 1000:1000 DIRECTORY`" in container.process.output
    assert tmp_path.stat().st_uid == os.getuid()
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
def test_a_derived_image_serves_its_own_config_without_a_volume(engine, tmp_path):
    (tmp_path / "config.toml").write_text(shipped_config("lab.toml").replace("me@localhost", "*"))
    dockerfile = f"FROM {IMAGE}\nCOPY config.toml /config/\n"
    (tmp_path / "Dockerfile").write_text(dockerfile, encoding="utf-8")
    engine.build(tmp_path, f"{IMAGE}-derived")
    with engine.run(None, image=f"{IMAGE}-derived", read_only=False) as container:
        container.process.wait_for_line(READY, timeout_s=START_S)
        qemu_io("write -f 0 4k")
        assert container.is_healthy()
