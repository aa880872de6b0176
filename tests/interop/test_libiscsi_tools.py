"""libiscsi's tools: discovery, identity, capacity, write protection and mutual CHAP."""

import re

import pytest

from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.images import GIB, MIB
from tests.support.system.capabilities import HOLES, needs
from tests.support.system.process import run_tool

# What iscsi-inq prints for each page
VPD_PAGES = {
    0x00: "Page:0xb2 LOGICAL_BLOCK_PROVISIONING",
    0x80: "Unit Serial Number:[SN-0042",
    0x83: "Designator Type:(3) NAA",
    0xB0: "maximum unmap block descriptor count:",
    0xB1: "Medium Rotation Rate:",
    0xB2: "lbpu:1",
}
INITIATOR_SECRET, TARGET_SECRET = "initiator-secret", "target-secret-1"


def setup(directory, **target):
    disks = {
        "small": {
            "path": directory / "small.img",
            "size": 64 * MIB,
            "vendor": "ACME",
            "product": "Roadrunner",
            "serial": "SN-0042",
        },
        "large": {"path": directory / "large.img", "size": 3 * GIB, "block_size": 4096},
    }
    return Setup(disks, target=target)


def secret_file(path, secret):
    path.write_text(secret, encoding="utf-8")
    path.chmod(0o600)
    return path


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("server")
    with serving(setup(folder), folder) as server:
        yield server


@pytest.mark.slow
def test_discovery_names_the_target_and_its_luns(server):
    listed = run_tool(["iscsi-ls", "--show-luns", f"iscsi://{server.portal}"]).stdout
    assert f"Target:{TARGET} Portal:{server.portal},1" in listed
    assert re.findall(r"Lun:(\d+) +Type:DIRECT_ACCESS \(Size:(\d+\w)\)", listed) == [
        ("0", "63M"),
        ("1", "2G"),
    ]


@pytest.mark.slow
def test_discovery_hides_targets_that_the_initiator_may_not_use(serve, tmp_path):
    server = serve(setup(tmp_path, initiators=["iqn.2026-11.example.test:friend"]))
    command = ["iscsi-ls", f"iscsi://{server.portal}"]
    assert TARGET not in run_tool(command, check=False).stdout
    friend = ["-i", "iqn.2026-11.example.test:friend"]
    assert TARGET in run_tool([*command, *friend]).stdout


@pytest.mark.slow
def test_iscsi_inq_shows_the_standard_inquiry_data(server):
    output = run_tool(["iscsi-inq", server.url()]).stdout
    for expected in (
        "Peripheral Device Type:DIRECT_ACCESS",
        "Removable:0",
        "CmdQue:1",
        "Vendor:ACME",
        "Product:Roadrunner",
        "Version Descriptor:0960 iSCSI",
    ):
        assert expected in output


@needs(HOLES)
def test_iscsi_inq_reads_every_vpd_page(server):
    for page, expected in VPD_PAGES.items():
        done = run_tool(["iscsi-inq", "-e", "1", "-c", str(page), server.url()])
        assert expected in done.stdout
        assert "failed" not in done.stderr


@pytest.mark.slow
def test_identity_survives_a_restart_and_a_move(serve, tmp_path):
    state = {"state_dir": tmp_path / "state"}
    state["state_dir"].mkdir()

    def identity(path):
        disks = {"disk": {"path": path, "size": MIB}}
        server = serve(Setup(disks, server=state))
        output = run_tool(["iscsi-inq", "-e", "1", "-c", "131", server.url()]).stdout
        assert server.process.stop() == 0
        return output

    first = identity(tmp_path / "old.img")
    (tmp_path / "old.img").rename(tmp_path / "new.img")
    assert identity(tmp_path / "new.img") == first


@pytest.mark.parametrize(("lun", "block_size", "size"), [(0, 512, 64 * MIB), (1, 4096, 3 * GIB)])
@needs(HOLES)
def test_readcapacity16_shows_the_size_and_block_size(server, lun, block_size, size):
    output = run_tool(["iscsi-readcapacity16", server.url(lun)]).stdout
    assert f"RETURNED LOGICAL BLOCK ADDRESS:{size // block_size - 1}\n" in output
    assert f"LOGICAL BLOCK LENGTH IN BYTES:{block_size}\n" in output
    assert "LBPME:1" in output


@pytest.mark.slow
def test_software_write_protect_blocks_writes_until_cleared(server):
    write = ["qemu-io", "-f", "raw", "-c", "write 0 4k", server.url()]
    run_tool(write)
    assert swp(server, "on") == "SWP:1"
    rejected = run_tool(write, check=False)
    assert "wrote" not in rejected.stdout
    assert swp(server, "off") == "SWP:0"
    run_tool(write)


def swp(server, value):
    """Set software write protection. Return what the tool reads afterwards."""
    run_tool(["iscsi-swp", f"--swp={value}", server.url()])
    return run_tool(["iscsi-swp", server.url()]).stdout.strip()


@pytest.mark.slow
def test_mutual_chap_rejects_a_target_with_the_wrong_secret(serve, tmp_path):
    chap = {"user": "host", "secret_file": secret_file(tmp_path / "host", INITIATOR_SECRET)}
    back = {"user": "disks", "secret_file": secret_file(tmp_path / "back", TARGET_SECRET)}
    server = serve(setup(tmp_path, chap=chap, mutual_chap=back))
    url = f"{server.url(credentials=f'host%{INITIATOR_SECRET}')}?target_user=disks&target_password="
    run_tool(["iscsi-inq", url + TARGET_SECRET])
    wrong = run_tool(["iscsi-inq", f"{url}another-secret"], check=False)
    assert wrong.returncode != 0
    assert "DIRECT_ACCESS" not in wrong.stdout
