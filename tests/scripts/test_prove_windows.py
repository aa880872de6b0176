"""scripts/prove-windows.ps1 runs to its end on stand-ins for Windows, whatever fails there.

`windows.ps1` has the stand-ins. No real Windows takes part.
"""

import json
import re
import sys

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

POWERSHELL = "pwsh"

TIMEOUT_S = 600  # the longest run takes 30 s; other tests may need the processors, too

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(TIMEOUT_S + 20),
]

BLOCKS = re.compile(r"^```powershell\n(.*?)^```$", re.MULTILINE | re.DOTALL)

CLUSTER = "Let local administrators manage the cluster"

# What is broken in Windows, the step that must fail, and one that must then say that it needs it.
FAULTS = [
    ("pyiscsi-target serve", "Serve disks", "Discover the targets"),
    ("Connect-IscsiTarget", "Log in", "Find the disk"),
    ("Get-CimInstance", "Describe the machine", "Install the program"),
    ("python -m", "Install the program", "Serve disks"),
    ("Get-InitiatorPort", "Start Microsoft's initiator", "Serve disks"),
    ("New-IscsiTargetPortal", "Discover the targets", "Log in"),
    ("Get-Disk", "Find the disk", "Format with NTFS"),
    ("the password", "Log in with a password (CHAP)", None),
    ("the password of the target", "Log in with passwords of both sides (mutual CHAP)", None),
    ("Format-Volume ReFS", "Format with ReFS", None),
    ("Format-Volume NTFS", "Format with NTFS", "Grow the disk while it is used"),
    ("the data", "Write, and read it again from the server", "Return to a snapshot"),
    ("diskspd -c1G", "Measure it with DISKSPD", None),
    ("disk restore", "Return to a snapshot", None),
    ("Resize-Partition", "Grow the disk while it is used", None),
    ("initiator mapped", "Give free space back", None),
    ("diskspd -c256M", "Kill the server under load", None),
    ("Install-WindowsFeature", "Install Failover Clustering", CLUSTER),
    ("New-ItemProperty", CLUSTER, "Create a cluster of one node"),
    ("New-Partition", "Format the witness", "Make our disk its witness"),
    ("Test-Cluster", "Validate the storage (Test-Cluster)", None),
    ("New-Cluster", "Create a cluster of one node", "Make our disk its witness"),
    ("the witness", "Make our disk its witness", "The server sees who holds the witness"),
    (
        "pyiscsi-target reservations",
        "The server sees who holds the witness",
        "A stranger cannot write to the witness",
    ),
    ("initiator refused", "A stranger cannot write to the witness", None),
    ("initiator preempt", "The cluster takes a lost witness back", None),
    ("Get-ClusterLog", "Remove the cluster", None),
    ("Enable-MSDSMAutomaticClaim", "Install Multipath I/O", "Use one disk over two paths"),
    ("the second path", "Use one disk over two paths", None),
    ("pyiscsi-target status", "Collect the logs", None),
    ("Disconnect-IscsiTarget", "Use one disk over two paths", None),
    ("initiator sessions", "Serve many sessions at once", None),
    ("the lock", "Nobody else can open a served image", None),
    ("pyiscsi-target stop", "Stop the server cleanly", "Windows reads the image itself"),
    ("Test-VHD", "Windows reads the image itself", None),
    ("ctrl_break", "Stop the server with Ctrl-Break", None),
    ("Get-NetFirewallRule", "Install the service", "Manage the running service"),
    (
        "Start-Service pyiscsi-target-proof",
        "Manage the running service",
        "Restart the service after a crash",
    ),
    ("the recovery", "Restart the service after a crash", None),
    ("the event", "Report a failed start in the Event Log", None),
]

# What the report says where not just a command fails.
WORDS = {
    "the password": "The server admitted a wrong password",
    "the password of the target": "Windows accepted a server with a wrong password",
    "the data": "data.bin came back with other data",
    "diskspd -c256M": "DISKSPD saw errors (exit status 1); see killed.txt",
    "the witness": "Waited 60 s for the witness to go online, in vain",
    "the lock": "Windows mounted it, so a virtual machine could damage it",
    "the recovery": "Waited 90 s for the service to restart, in vain",
    "the event": "The event does not give the reason",
    "Test-VHD": "Test-VHD calls the image invalid",
}

# What a machine lacks, the step that is not possible there, and what it says.
LACKS = [
    ("-c", "Install the program", "Python 3.13 or newer is missing; install it from python.org"),
    (
        "Windows Server",
        "Install Failover Clustering",
        "only Windows Server has Failover-Clustering",
    ),
    ("the update", "Install Failover Clustering", "Windows must be restarted first"),
    ("the network", "Install Multipath I/O", "this machine has no address besides 127.0.0.1"),
    (
        "mpclaim",
        "Use one disk over two paths",
        "Windows sees two disks; it may want a restart first",
    ),
]


class Proof:
    """A run of the script, and its results by step."""

    def __init__(self, folder, broken="", **env):
        (folder / "temporary").mkdir()
        results = folder / "results"
        command = [POWERSHELL, "-NoProfile", "-NonInteractive", "-File", "tests/scripts/drive.ps1"]
        environment = {"TMPDIR": str(folder / "temporary"), "PYTHON": "", "ANSWER": "", **env}
        done = run_tool(
            [*command, "-Folder", results, "-Broken", broken],
            env=environment,
            timeout_s=TIMEOUT_S,
            check=False,
        )
        self.exit_status = done.returncode
        assert results.is_dir(), done.stdout + done.stderr
        steps = json.loads((results / "results.json").read_text(encoding="utf-8-sig"))
        self.outcomes = {step["Name"]: step["Outcome"] for step in steps}
        self.remarks = {step["Name"]: step["Remark"] for step in steps}
        self.left = (results / "left.txt").read_text(encoding="utf-8-sig").strip()
        self.report = (results / "report.md").read_text(encoding="utf-8-sig")


def test_all_powershell_parses(tmp_path):
    """Scripts, and blocks of the documentation."""
    files = [*ROOT.glob("scripts/**/*.ps1"), *ROOT.glob("tests/scripts/*.ps1")]
    for page in ROOT.glob("docs/*.md"):
        for number, block in enumerate(BLOCKS.findall(page.read_text(encoding="utf-8"))):
            files.append(tmp_path / f"{page.name}-{number}.ps1")
            files[-1].write_text(block, encoding="utf-8")
    script = """
        $parser = [Management.Automation.Language.Parser]
        $found = $null
        foreach ($file in $args) {
            $text = Get-Content $file -Raw
            $null = $parser::ParseInput($text, [ref] $null, [ref] $found)
            foreach ($error in $found) { "${file}: $error" }
            if ($text -match '[^\\x00-\\x7F]') { "${file}: must be ASCII for Windows" }
        }
    """
    checker = tmp_path / "parse.ps1"
    checker.write_text(script, encoding="utf-8")
    assert len(files) > 15
    done = run_tool([POWERSHELL, "-NoProfile", "-File", checker, *files])
    assert done.stdout == ""


def test_every_step_passes_and_is_undone(tmp_path):
    proof = Proof(tmp_path)
    assert set(proof.outcomes.values()) == {"pass"}, proof.report
    assert proof.exit_status == 0
    assert proof.left == ""
    steps = {name for name in proof.outcomes if not name.startswith("Undo: ")}
    assert steps == {step for _, step, _ in FAULTS} | {"Log out"}


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(("broken", "step", "next_step"), FAULTS)
def test_a_step_fails(tmp_path, broken, step, next_step):
    proof = Proof(tmp_path, broken)
    failed = [name for name, outcome in proof.outcomes.items() if outcome == "fail"]
    assert failed[0] == step
    is_needed_again = broken in ("Disconnect-IscsiTarget", "pyiscsi-target status")
    if next_step is None and not is_needed_again:
        assert failed == [step]
    assert f"| {step} | fail | {proof.remarks[step]} |" in proof.report
    assert proof.remarks[step].endswith(WORDS.get(broken, f"{broken} is broken"))
    if next_step:
        assert proof.outcomes[next_step] == "not possible here"
        assert proof.remarks[next_step] == f"it needs the step '{step}', which did not pass"
    assert proof.exit_status == 1
    assert proof.left == ("a session" if broken == "Disconnect-IscsiTarget" else "")


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("lack", "step", "why"), LACKS)
def test_a_step_is_not_possible(tmp_path, lack, step, why):
    proof = Proof(tmp_path, lack)
    assert proof.outcomes[step] == "not possible here"
    assert proof.remarks[step] == why
    assert "fail" not in proof.outcomes.values(), proof.report
    assert proof.left == ""


def test_windows_is_not_changed_without_permission(tmp_path):
    proof = Proof(tmp_path, "Invoke-WebRequest", ANSWER="no")
    assert proof.outcomes["Install Failover Clustering"] == "not possible here"
    assert proof.remarks["Install Failover Clustering"] == "you did not allow it"
    assert proof.outcomes["Measure it with DISKSPD"] == "not possible here"
    assert "fail" not in proof.outcomes.values()
    assert proof.exit_status == 0
    assert proof.left == ""


@pytest.mark.slow
def test_it_drives_the_real_program(tmp_path):
    """The commands, the config, the log and the JSON are those of this version."""
    proof = Proof(tmp_path, PYTHON=sys.executable)
    assert set(proof.outcomes.values()) == {"pass"}, proof.report
    assert "Write Exclusive - Registrants Only" in proof.report
    assert proof.left == ""
