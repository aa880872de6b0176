"""A Linux host finds its target and logs in: with CHAP in both directions, and with digests."""

import re

import pytest

from pyiscsi_target.admin.control import ask
from tests.kernel.administration import command, secret_file
from tests.kernel.cards import PORTAL
from tests.kernel.guest import LINUX, TEST_TIMEOUT_S
from tests.kernel.open_iscsi import (
    CHAP,
    DIGESTS,
    configure,
    disk,
    log_in,
    node,
    restart_services,
    serving_to,
)
from tests.support.servers.server import ROOT, TARGET, Setup, events

pytestmark = pytest.mark.timeout(TEST_TIMEOUT_S)

DISK = {"data": {"path": "ram:", "size": "64 MiB"}}


def paste_printed_commands(guest, folder, target=TARGET, secret=""):
    """Run the commands that the server prints for Linux, and return their output."""
    systems = ask(folder / "state", "connect", target=target)["systems"]
    (commands,) = (one["commands"] for one in systems if one["name"] == "Linux")
    return guest.run("\n".join(["set -e", *commands]).replace("SECRET", secret))


@pytest.mark.exhaustive
def test_the_printed_commands_connect_a_disk_that_returns_after_a_reboot(linux, tmp_path):
    """They use one portal, because a host without multipath would see each disk twice."""
    portals = [PORTAL.format(card=card) for card in (0, 1)]
    with serving_to(linux, Setup(DISK, server={"advertise": portals}), tmp_path) as server:
        linux.connect(server.portal, server.portal)
        output = paste_printed_commands(linux, tmp_path)
        assert output.splitlines()[:2] == [f"{portal},1 {TARGET}" for portal in portals]
        restart_services(linux)
        assert len(linux.run("iscsiadm -m session").splitlines()) == 1
        linux.run(f"dd if={disk(linux)} of=/dev/null bs=1M count=1")


@pytest.mark.exhaustive
def test_mutual_chap_fails_with_a_wrong_secret_and_succeeds_with_the_right_one(linux, tmp_path):
    settings = {
        f"{CHAP}authmethod": "CHAP",
        f"{CHAP}username": "linux",
        f"{CHAP}password": "secret-of-linux",
        f"{CHAP}username_in": "target",
        f"{CHAP}password_in": "not-its-secret",
    }
    accounts = {
        "chap": {"user": "linux", "secret_file": secret_file(tmp_path, "secret-of-linux")},
        "mutual_chap": {"user": "target", "secret_file": secret_file(tmp_path, "secret-of-target")},
    }
    with serving_to(linux, Setup(DISK, target=accounts), tmp_path):
        configure(linux, settings)
        status, output = linux.start(f"{node()} --login").wait(check=False)
        assert status != 0, "the host trusts a target that does not know the secret"
        assert "login failure" in output

        linux.run(f"{node()} -o update -n {CHAP}password_in -v secret-of-target")
        linux.run(f"{node()} --login")
        linux.run(f"dd if={disk(linux)} of=/dev/null bs=1M count=1")


@pytest.mark.exhaustive
def test_writes_succeed_with_header_and_data_digests(linux, tmp_path):
    with serving_to(linux, Setup(DISK), tmp_path) as server:
        log_in(linux, DIGESTS)
        session = linux.run("iscsiadm -m session -P 2")
        assert "HeaderDigest: CRC32C" in session
        assert "DataDigest: CRC32C" in session
        linux.run(f"dd if=/dev/urandom of={disk(linux)} bs=1M count=8 oflag=direct")
        assert not events(server.process, "connection_error")


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_discovery_chap", [False, True])
def test_the_printed_commands_for_a_second_target_keep_the_settings_of_the_first(
    linux, tmp_path, has_discovery_chap
):
    secret, second = "secret-of-linux", f"{TARGET}-2"
    chap = {"user": "linux", "secret_file": secret_file(tmp_path, secret)}
    target = {"chap": chap, "header_digest": "required", "data_digest": "required"}
    server = {"advertise": [PORTAL.format(card=0)]}
    if has_discovery_chap:
        server["discovery"] = {"chap": chap}
    with serving_to(linux, Setup(DISK, target=target, server=server), tmp_path):
        paste_printed_commands(linux, tmp_path, TARGET, secret)
        command("target", "add", second, "--allow", LINUX, "--config", tmp_path / "config.toml")
        paste_printed_commands(linux, tmp_path, second, secret)
        restart_services(linux)
        sessions = linux.run("iscsiadm -m session").splitlines()
        assert {session.split()[3] for session in sessions} == {TARGET, second}
        linux.run(f"dd if={disk(linux)} of=/dev/null bs=1M count=1")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("headings", "cards"),
    [
        (["Linux multipath"], [0, 1]),
        (
            [
                "Linux",
                "Entering the secret on the nodes",
                "Disconnecting a node",
                "Changing the server address",
            ],
            [1],
        ),
    ],
)
def test_the_manuals_commands_connect_disks_that_return_after_a_reboot(
    linux, tmp_path, headings, cards
):
    portals = [PORTAL.format(card=card) for card in (0, 1)]
    values = {
        "192.168.1.10": portals[0],
        "192.168.1.99": portals[1],
        "iqn.2026-11.lab.example:cluster": TARGET,
    }
    pages = ("connecting.md", "access-control.md", "how-to/multipath.md", "how-to/disconnect.md")
    manual = "".join((ROOT / "docs" / page).read_text(encoding="utf-8") for page in pages)
    for example, value in values.items():
        manual = manual.replace(example, value)
    with serving_to(linux, Setup(DISK, server={"advertise": portals}), tmp_path) as server:
        linux.connect(server.portal, server.portal)
        for heading in headings:
            (block,) = re.findall(rf"# {heading}\n.*?```sh\n(.*?)```", manual, re.DOTALL)
            commands = re.findall(r"^(?:iscsiadm |node=).*", block, re.MULTILINE)
            linux.run("\n".join(["set -e", *commands]))
        restart_services(linux)
        assert len(linux.run("iscsiadm -m session").splitlines()) == len(cards)
        for card in cards:
            linux.run(f"dd if={disk(linux, card=card)} of=/dev/null bs=1M count=1")
