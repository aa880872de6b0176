"""scripts/windows/two-nodes, with the real server, QEMU and SSH client, but without Windows.

The guests are paused, in a network namespace that has only loopback. `node.ps1` has mock cmdlets.
"""

import contextlib
import os
import signal
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.network import network_namespace
from tests.support.system.process import child, missing_tool, run_tool, tool

pytestmark = pytest.mark.slow

TIMEOUT_S = 100
# A node that logs in, and then ends its session with this method.
SESSION = """
import asyncio, re, sys
from pathlib import Path
from pyiscsi_target.client import Initiator, Portal, Session

async def main(node, ending):
    port = re.search(r"127.0.0.1:([0-9]+)", Path("ready.json").read_text())[1]
    initiator = Initiator(f"iqn.1991-05.com.microsoft:{node}.lab.example")
    target = "iqn.2026-11.lab.example:cluster"
    session = await Session.connect(Portal("127.0.0.1", int(port)), target, initiator)
    if ending == "close":
        await session.close()
    else:
        session.drop()

asyncio.run(main(*sys.argv[1:]))
"""
ROW = '<tr><td><a href="#1">{}</a></td><td><img></td><td><description>{}</description></td></tr>'


def create_iso(directory):
    """Return a disc with the boot images of Windows' installer, which boot nothing."""
    boot = directory / "disc/efi/microsoft/boot"
    boot.mkdir(parents=True)
    (boot / "efisys.bin").write_bytes(b"press a key".ljust(8192))
    (boot / "efisys_noprompt.bin").write_bytes(b"no prompt".ljust(8192))
    iso = directory / "stand in.iso"
    options = ["-udf", "-e", "efi/microsoft/boot/efisys.bin", "-no-emul-boot"]
    run_tool(["genisoimage", *options, "-o", iso, directory / "disc"])
    return iso


@contextlib.contextmanager
def running(directory, **programs):
    """Run the script. `programs` are shell scripts that replace the programs with their names."""
    for name in ("7z", "curl", "qemu-io", "socat", "ssh", "sshpass", "xorriso"):
        tool(name)
    if not Path("/usr/share/OVMF").exists():
        missing_tool("ovmf")
    programs["qemu-system-x86_64"] = f'exec {tool("qemu-system-x86_64")} -S "${{@/#kvm/tcg}}"'
    (directory / "bin").mkdir()
    for name, script in programs.items():
        (directory / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
        (directory / "bin" / name).chmod(0o755)
    path = f"{directory / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [ROOT / "scripts/windows/two-nodes/run", directory / "my lab", create_iso(directory)]
    with network_namespace(), child(command, env={"PATH": path}, merge=True) as script:
        yield script


def wait_for_guests(script, directory):
    """Return the script's working directory as soon as both guests respond on their monitors."""
    script.wait_for_line("Waiting for SSH on node 1", timeout_s=TIMEOUT_S)
    [work] = directory.glob("my lab/work-*")
    for name in ("node1", "node2"):
        monitor = f"UNIX-CONNECT:{name}.monitor,retry={TIMEOUT_S}"
        command = f'cd "$0" && echo info block | socat -t {TIMEOUT_S} - {monitor}'
        assert "answers.iso" in run_tool(["sh", "-c", command, work], timeout_s=TIMEOUT_S).stdout
    return work


def assert_evidence_is_saved(directory):
    results = directory / "my lab/results"
    assert [*results.parent.iterdir()] == [results]
    assert "trace started" in (results / "trace.txt").read_text()
    with zipfile.ZipFile(results / "bundle.zip") as bundle:
        [status] = (name for name in bundle.namelist() if name.endswith("status.json"))
        assert b"quorum" in bundle.read(status)  # the server was still running


@pytest.mark.exhaustive
def test_guests_start_and_the_script_fails_when_one_dies(tmp_path):
    with running(tmp_path) as script:
        work = wait_for_guests(script, tmp_path)
        disc = tmp_path / "disc.raw"
        run_tool(["qemu-img", "convert", "--force-share", work / "installer.qcow2", disc])
        assert b"press a key" not in disc.read_bytes()
        guest = run_tool(["pgrep", "--parent", str(script.pid), "--full", "node2.qcow2"]).stdout
        os.kill(int(guest), signal.SIGKILL)
        assert script.wait(timeout_s=TIMEOUT_S) == 1
    assert script.lines[-1].startswith("No cluster was tested: node2 has exited")
    assert (tmp_path / "my lab/results/node1.png").exists()
    assert_evidence_is_saved(tmp_path)


@pytest.mark.exhaustive
def test_interrupted_script_saves_the_evidence_and_stops_its_processes(tmp_path):
    with running(tmp_path, sshpass="echo connected; exec sleep infinity") as script:
        script.wait_for_line("connected", timeout_s=TIMEOUT_S)
        pids = run_tool(["pgrep", "--parent", str(script.pid), "qemu|pyiscsi"]).stdout.split()
        assert len(pids) == 4  # the guests, the server and the trace
        script.send_signal(signal.SIGTERM)
        assert script.wait(timeout_s=TIMEOUT_S) == 128 + signal.SIGTERM
    assert script.lines[-1].startswith("No cluster was tested")
    assert not any(Path("/proc", pid).exists() for pid in pids)
    assert_evidence_is_saved(tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("step", "status", "last_line"),
    [
        ("validate", 0, "Test-Cluster has passed"),
        ("validate", 3, "Test-Cluster has FAILED"),
        ("validate", 1, "No cluster was tested"),
        ("connect", 1, "No cluster was tested"),
    ],
)
def test_last_line_and_exit_status_give_the_result(tmp_path, step, status, last_line):
    ssh = f'case $* in *"node.ps1 {step} "*) exit {status};; *"node.ps1 shutdown "*) exit 1;; esac'
    with running(tmp_path, sshpass=ssh) as script:
        assert script.wait(timeout_s=TIMEOUT_S) == min(status, 1)
    assert script.lines[-1].startswith(last_line)
    assert bool(script.matches("unknown whether node 2 logs out")) == (status != 1)
    assert_evidence_is_saved(tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("node1", "node2", "result"),
    [("drop", "close", "Node 2 logged out"), ("close", "drop", "Node 2 did NOT log out")],
)
def test_shutdown_reports_whether_the_node_has_logged_out(tmp_path, node1, node2, result):
    (tmp_path / "session.py").write_text(SESSION)
    ssh = f"""[[ $* == *"node.ps1 shutdown 2 "* ]] || exit 0
        python {tmp_path}/session.py node2 {node2}
        python {tmp_path}/session.py node1 {node1}
        echo quit | socat -t {TIMEOUT_S} - UNIX-CONNECT:node2.monitor,retry={TIMEOUT_S}"""
    with running(tmp_path, sshpass=ssh) as script:
        assert script.wait(timeout_s=TIMEOUT_S) == 0
    assert script.lines[-1].startswith("Test-Cluster has passed")
    assert script.matches(result)
    assert (tmp_path / "my lab/results/shutdown.txt").read_text().startswith(result)
    assert_evidence_is_saved(tmp_path)


def run_step(*arguments):
    command = ["pwsh", "-NoProfile", "-File", ROOT / "tests/scripts/node.ps1", *arguments]
    return run_tool(command, check=False)


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize(
    ("result", "warning", "status"),
    [
        ("Success", "", 0),
        ("Not Applicable", "Storage - List Disks: The test reported some warnings..", 1),
        ("Failed", "", 3),
        ("Success", "Storage - Validate File System: The test reported failure..", 3),
    ],
)
def test_validation_passes_only_if_the_storage_tests_have_succeeded(
    tmp_path, monkeypatch, result, warning, status
):
    monkeypatch.chdir(tmp_path)
    names = ("Validate Disk Failover", "Validate SCSI-3 Persistent Reservation")
    report = "\n".join(ROW.format(name, result) for name in names)
    done = run_step("validate", "1", "-Report", report, "-Warning", warning)
    assert done.returncode == status, done.stderr


@pytest.mark.exhaustive
def test_nodes_wait_for_both_disks_and_only_the_first_formats_them():
    changes = run_step("connect", "1", "2").stdout.splitlines()
    assert changes == ["initialize 1", "offline 1", "initialize 2", "offline 2"]
    assert run_step("connect", "2", "2").stdout.splitlines() == ["offline 1", "offline 2"]
    assert run_step("connect", "1", "1").returncode == 1


@pytest.mark.exhaustive
def test_node_is_shut_down_instead_of_restarted():
    assert run_step("shutdown", "2").stdout.startswith("shutdown /s ")
