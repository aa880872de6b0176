"""The commands that connect a host can be pasted as they are."""

import shlex
from ipaddress import ip_interface

import pytest

from pyiscsi_target.admin.control.requests import ConnectRequest
from pyiscsi_target.admin.handlers import connect_commands as module
from pyiscsi_target.admin.handlers.connect_commands import closed_target_lines, connect_lines
from pyiscsi_target.config.model import ChapConfig, Config, InitiatorRule, TargetConfig
from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.server import local_addresses
from pyiscsi_target.server.running_config import RunningConfig

WSL2_KERNEL = "6.6.87.2-microsoft-standard-WSL2"
NAME = "iqn.2026-11.lab.example:x"


@pytest.fixture(autouse=True)
def on_a_host(monkeypatch):
    monkeypatch.setattr(module, "on_container_network", lambda: False)
    monkeypatch.setattr(module, "address", {"0.0.0.0": "10.1.2.3", "::": "fd12::5"}.get)


@pytest.mark.parametrize(
    ("portals", "windows", "others"),
    [
        ([("::", 3260), ("0.0.0.0", 3260)], "10.1.2.3", "10.1.2.3"),
        ([("0.0.0.0", 3261)], "10.1.2.3 -TargetPortalPortNumber 3261", "10.1.2.3:3261"),
        ([("::", 3260)], "fd12::5", "[fd12::5]:3260"),
        ([("192.0.2.7", 3260)], "192.0.2.7", "192.0.2.7"),
    ],
)
def test_commands_use_an_address_that_hosts_can_reach(portals, windows, others):
    lines = list(connect_lines(NAME, TargetConfig(), [Endpoint(*portal) for portal in portals]))
    assert f"New-IscsiTargetPortal -TargetPortalAddress {windows}" in lines
    assert shlex.join(["iscsiadm", "-m", "node", "-T", NAME, "-p", others, "--login"]) in lines
    assert shlex.join(["qemu-img", "info", f"iscsi://{others}/{NAME}/0"]) in lines


@pytest.mark.parametrize(
    ("portals", "others"),
    [
        ([("0.0.0.0", 3260), ("::", 3260)], ["192.168.56.1"]),
        ([("10.1.2.3", 3260), ("192.168.56.1", 3261)], ["192.168.56.1:3261"]),
        ([("10.1.2.3", 3260)], []),
    ],
)
def test_note_lists_the_other_addresses(monkeypatch, portals, others):
    local = "127.0.0.1/8", "10.1.2.3/24", "192.168.56.1/24", "169.254.1.1/16", "fd12::5/64"
    monkeypatch.setattr(local_addresses, "_interfaces", lambda: map(ip_interface, local))
    lines = connect_lines(NAME, TargetConfig(), [Endpoint(*portal) for portal in portals])
    assert [line.rpartition(": ")[2] for line in lines if "addresses: " in line] == others


@pytest.mark.parametrize(
    ("allowed", "host"),
    [
        (["192.168.122.0/24"], "192.168.122.1"),
        (["iqn.2008-11.org.linux-kvm at 192.168.122.7", f"{NAME}-node"], "192.168.122.1"),
        (["192.168.122.0/24", "10.1.2.0/24"], "10.1.2.3"),
        (["0.0.0.0/0"], "10.1.2.3"),
        (["172.16.0.0/12", "fe80::/10"], "10.1.2.3"),
        (["127.0.0.1"], "127.0.0.1"),
        (["127.0.0.1", f"{NAME}-node"], "10.1.2.3"),
        (["fd12::/64"], "fd12::5"),
    ],
)
def test_commands_use_an_address_in_an_allowed_network(monkeypatch, allowed, host):
    local = "127.0.0.1/8", "192.168.122.1/24", "10.1.2.3/24", "fe80::1/64", "fd12::5/64"
    monkeypatch.setattr(local_addresses, "_interfaces", lambda: map(ip_interface, local))
    target = TargetConfig(initiators=tuple(map(InitiatorRule.from_str, allowed)))
    lines = connect_lines(NAME, target, [Endpoint("0.0.0.0", 3260), Endpoint("::", 3260)])
    assert f"New-IscsiTargetPortal -TargetPortalAddress {host}" in lines


@pytest.mark.parametrize(
    ("knows_owners", "kernel", "is_container", "who"),
    [
        (True, "6.12.9-amd64", False, "Only this user"),
        (False, "6.12.9-amd64", False, "Every user"),
        (True, WSL2_KERNEL, False, "every Windows user"),
        (True, WSL2_KERNEL, True, "Only this user"),  # as in Docker Desktop
    ],
)
def test_closed_target_says_who_can_connect_and_guesses_no_network(
    monkeypatch, knows_owners, kernel, is_container, who
):
    monkeypatch.setattr("platform.release", lambda: kernel)
    monkeypatch.setattr(module, "on_container_network", lambda: is_container)
    monkeypatch.setattr(module, "knows_owners", lambda: knows_owners)
    monkeypatch.setattr(local_addresses, "_interfaces", lambda: [ip_interface("10.1.2.3/24")])
    target = TargetConfig.model_validate({"initiators": ("me@localhost",)})
    lines = [*closed_target_lines(NAME, target, [Endpoint("0.0.0.0", 3260)], "allow")]
    assert who in lines[0]
    commands = [line for line in lines if line.startswith("allow")]
    assert commands == ["allow --last", "allow NETWORK/24"]


def test_the_secret_is_not_shown(tmp_path):
    file = tmp_path / "file"
    file.write_text("never-shown-1")
    chap = ChapConfig.model_validate({"user": "node", "secret_file": str(file)})
    lines = "\n".join(
        connect_lines(NAME, TargetConfig(chap=(chap,)), [Endpoint("192.0.2.7", 3260)])
    )
    assert "-ChapUsername node -ChapSecret SECRET" in lines
    assert f"# SECRET is in {file}" in lines
    assert "never-shown-1" not in lines


def test_commands_include_the_chap_user_of_an_initiator_rule(tmp_path):
    file = tmp_path / "file"
    file.write_text("never-shown-1")
    chap = {"user": "node", "secret_file": str(file)}
    rules = ({"name": "iqn.2026-11.lab.example:a"}, {"name": NAME, "chap": chap})
    target = TargetConfig.model_validate({"initiators": rules})
    lines = [*connect_lines(NAME, target, [Endpoint("192.0.2.7", 3260)])]
    assert f"# SECRET is in {file}, for {NAME}" in lines
    windows = [line for line in lines if line.startswith(("# Windows", "Connect-IscsiTarget"))]
    own_title, with_chap, other_title, without_chap = windows
    assert NAME in own_title
    assert "-ChapUsername node" in with_chap
    assert "other nodes" in other_title
    assert "Chap" not in without_chap
    assert ["SECRET" in line for line in lines if "qemu-img" in line] == [True, False]

    for settings in ({"initiators": rules[1:]}, {"initiators": rules, "chap": chap}):
        target = TargetConfig.model_validate(settings)
        lines = [*connect_lines(NAME, target, [Endpoint("192.0.2.7", 3260)])]
        (command,) = (line for line in lines if line.startswith("Connect-IscsiTarget"))
        assert "-ChapUsername node" in command


@pytest.mark.parametrize(
    ("initiator", "told"),
    [("iqn.1991-05.com.microsoft:a", True), ("iqn.2008-11.org.linux-kvm", False), ("::1", False)],
)
def test_commands_warn_if_qemu_is_not_allowed(initiator, told):
    target = TargetConfig.model_validate({"initiators": (initiator,)})
    lines = connect_lines(NAME, target, [Endpoint("192.0.2.7", 3260)])
    assert any('allow "iqn.2008-11.org.linux-kvm at ' in line for line in lines) is told


@pytest.mark.parametrize(
    "user", ["it's me", "lab svc", "lab;user", "$(reboot)", "a\u2019b", "-x", "1kb"]
)
def test_names_stay_text_in_each_shell(tmp_path, user):
    file = tmp_path / "file"
    file.write_text("never-shown-1")
    chap = ChapConfig.model_validate({"user": user, "secret_file": str(file)})
    lines = list(connect_lines(NAME, TargetConfig(chap=(chap,)), [Endpoint("192.0.2.7", 3260)]))
    doubled = user.replace("'", "''").replace("\u2019", "\u2019\u2019")
    assert f" -ChapUsername '{doubled}' -ChapSecret" in "\n".join(lines)
    (linux,) = (line for line in lines if "auth.username" in line)
    assert shlex.split(linux)[-1] == user
    (qemu,) = (line for line in lines if "qemu-img" in line)
    assert shlex.split(qemu)[0] == f"LIBISCSI_CHAP_USERNAME={user}" or f"//{user}%SECRET@" in qemu


def test_a_target_name_with_shell_characters_is_quoted():
    name = f"{NAME};$(a)&b"
    lines = list(connect_lines(name, TargetConfig(), [Endpoint("192.0.2.7", 3260)]))
    assert f"Connect-IscsiTarget -NodeAddress '{name}' -IsPersistent $true" in lines
    assert f"iscsiadm -m node -T '{name}' -p 192.0.2.7 --login" in lines
    assert f"qemu-img info 'iscsi://192.0.2.7/{name}/0'" in lines


def test_hosts_log_in_to_both_gateways_and_wait_for_a_takeover():
    portals = [Endpoint("192.0.2.7", 3260)]
    lines = [*connect_lines(NAME, TargetConfig(), portals, has_two_gateways=True)]
    assert f"iscsiadm -m node -T {NAME} -o update -n node.startup -v automatic" in lines
    assert f"iscsiadm -m node -T {NAME} --login" in lines
    assert any("-NewPDORemovePeriod 60" in line for line in lines)
    assert any("no_path_retry" in line for line in lines)


@pytest.mark.parametrize(
    ("is_container", "host", "suggested"),
    [
        (True, "nas.lab.example", "nas.lab.example"),
        (True, "192.0.2.7", "192.0.2.7"),
        (True, "[fd12::7]", "fd12::7"),
        (True, "localhost", "ADDRESS"),
        (True, "127.0.0.1", "ADDRESS"),
        (True, "x; reboot", "ADDRESS"),
        (True, None, "ADDRESS"),
        (False, "proxy.lab.example", "10.1.2.3"),
    ],
)
async def test_container_suggests_the_address_that_the_browser_used(
    monkeypatch, is_container, host, suggested
):
    monkeypatch.setattr(module, "on_container_network", lambda: is_container)
    running = RunningConfig(Config(targets={NAME: TargetConfig()}), {})
    response = await module.answer_connect(running, ConnectRequest(target=NAME, host=host))
    assert f"New-IscsiTargetPortal -TargetPortalAddress {suggested}" in response["lines"]


def test_commands_include_required_digests_and_chap_for_discovery(tmp_path):
    file = tmp_path / "file"
    file.write_text("never-shown-1")
    chap = ChapConfig.model_validate({"user": "finder", "secret_file": str(file)})
    target = TargetConfig(header_digest="required")
    text = "\n".join(connect_lines(NAME, target, [Endpoint("192.0.2.7", 3260)], discovery=[chap]))
    assert (
        "192.0.2.7 -AuthenticationType ONEWAYCHAP -ChapUsername finder -ChapSecret SECRET" in text
    )
    assert "-n discovery.sendtargets.auth.password -v SECRET" in text
    assert "-IsHeaderDigest $true" in text
    assert "-n 'node.conn[0].iscsi.HeaderDigest' -v CRC32C" in text
    assert str(file) in text
    assert "DataDigest" not in text
    assert "never-shown" not in text


async def test_note_about_the_secret_of_the_target_is_also_a_field(tmp_path):
    file = tmp_path / "file"
    file.write_text("never-shown-1")
    chap = ChapConfig.model_validate({"user": "node", "secret_file": str(file)})
    notes = [(TargetConfig(), None), (TargetConfig(chap=(chap,)), f"SECRET is in {file}")]
    for target, note in notes:
        running = RunningConfig(Config(targets={NAME: target}), {})
        response = await module.answer_connect(running, ConnectRequest(target=NAME))
        assert response["secret_note"] == note
        assert note is None or note in response["notes"]
