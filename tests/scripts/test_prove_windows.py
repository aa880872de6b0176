"""scripts/prove-windows.ps1 runs to completion with mock cmdlets, whichever of them fails.

`windows.ps1` and `package.ps1` have the mocks. No real Windows system is involved.
"""

import json
import re
import sys
import zipfile

import pytest

from scripts.windows_zip.package import MAX_PATH_LENGTH
from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

POWERSHELL = "pwsh"

TIMEOUT_S = 600  # the longest run takes 30 s; a busy machine takes much longer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(TIMEOUT_S + 20),
]

BLOCKS = re.compile(r"^```powershell\n(.*?)^```$", re.MULTILINE | re.DOTALL)

CLUSTER = "Let local administrators manage the cluster"
RECONNECT = "Report the commands after a reconnect"
ONLY_CAPACITY = (
    "ISID 400001370000; block 0 read before the first write: no;"
    " capacity read before the first write: yes; commands: "
)
ROUTES = "Compare the I/O routes"
DURING_COPY = "Measure reads during a copy"
SHADOW_COPY = "Compare the I/O routes during a shadow copy"
NO_INSTALLATION = "a free machine"  # skips the installer's steps, which take half of a run

# The broken mock, the step that must fail, and a dependent step that must be skipped.
FAULTS = [
    ("pyiscsi-target serve", "Serve disks", "Discover the targets"),
    ("Connect-IscsiTarget", "Log in", "Find the disk"),
    ("Get-CimInstance", "Describe the machine", "Unpack the package"),
    ("the checksum", "Unpack the package", "Serve disks"),
    ("Get-InitiatorPort", "Start Microsoft's initiator", "Serve disks"),
    ("New-IscsiTargetPortal", "Discover the targets", "Log in"),
    ("Get-Disk", "Find the disk", "Format with NTFS"),
    ("the password", "Log in with CHAP", None),
    ("Format-Volume NTFS", "Format with NTFS", "Expand the disk online"),
    ("the data", "Write data and read it back", "Restore a snapshot"),
    ("diskspd -c1G", "Benchmark with DISKSPD", None),
    ("diskspd -b8K", ROUTES, SHADOW_COPY),
    ("the load of a copy", DURING_COPY, None),
    ("Install-WindowsFeature", "Install Failover Clustering", CLUSTER),
    ("New-ItemProperty", CLUSTER, "Create a single-node cluster"),
    ("New-Partition", "Format the witness", "Configure the disk witness"),
    ("New-Cluster", "Create a single-node cluster", "Configure the disk witness"),
    ("the witness", "Configure the disk witness", "The server reports the witness reservation"),
    (
        "pyiscsi-target reservations",
        "The server reports the witness reservation",
        "An unregistered host cannot write to the witness",
    ),
    ("Enable-MSDSMAutomaticClaim", "Install Multipath I/O", "Use one disk over two paths"),
    ("status proof.toml", "Collect the logs", None),
    ("Disconnect-IscsiTarget", "Copy a file with ODX", None),
    ("pyiscsi-target stop", "Stop the server cleanly", "Mount the image in Windows"),
    ("pyiscsi-target install", "Install the package", "Serve a disk with the service"),
    ("initiator write", "Serve a disk with the service", "Upgrade"),
]

# Faults that affect no other step, so that one run can have them all, and the step that must fail.
INDEPENDENT_FAULTS = {
    "the trace": "Start a trace",
    "the password of the target": "Log in with mutual CHAP",
    "Format-Volume ReFS": "Format with ReFS",
    "disk restore": "Restore a snapshot",
    "Resize-Partition": "Expand the disk online",
    "initiator mapped": "Reclaim free space",
    "diskspd -c256M": "Kill the server under load",
    "the reconnect": RECONNECT,
    "the offload": "Copy a file with ODX",
    "the second connection": "Use two connections in one session",
    "the disc": "Read and change discs in a DVD drive",
    "initiator pings": SHADOW_COPY,
    "the validation": "Validate the storage (Test-Cluster)",
    "initiator refused": "An unregistered host cannot write to the witness",
    "initiator preempt": "The cluster reclaims a preempted witness",
    "Get-ClusterLog": "Remove the cluster",
    "the second path": "Use one disk over two paths",
    "initiator sessions": "Serve many concurrent sessions",
    "the lock": "A served image is locked",
    "Test-VHD": "Mount the image in Windows",
    "ctrl_break": "Stop the server with Ctrl-Break",
    "the watcher": "No server has logged an internal error",
    "the account": "Check the service's settings",
    "the profiles": "Check the firewall rules",
    "the warning": "Report a portal that the firewall blocks",
    "the autoload": "Load the module automatically",
    "the PATH": "Check PATH",
    "the ACL": "Check the permissions and the Mark of the Web",
    "the web UI": "Open the web UI",
    "the holes": "Unmap part of a raw image",
    "the grant": "Attach a disk on another volume",
    "the root's ACL": "Serve a disk in the root of a drive",
    "the whole drive": "Never grant the system drive or a whole drive",
    "the config's ACL": "Keep the permissions of an edited config",
    "the remedy": "Report a directory that the service cannot use",
    "the root": "Back up to the root of a drive",
    "the backup's ACL": "The service reads an administrator's backup",
    "the snapshot": "Take a snapshot of an image that is being read",
    "the mount": "Reject an image that Windows has mounted",
    "the recovery": "Restart the service after a crash",
    "the encoding": "Create a target with the PowerShell module",
    "the lab": "Build and tear down a lab twice",
    "the rollback": "Roll back a failed upgrade",
    "the upgrade": "Upgrade",
    "the restore": "Restore the service from a backup",
    "the event": "Report a failed start in the Event Log",
    "the removal": "Uninstall",
}

# The expected remark for faults other than a failing command.
REMARKS = {
    "the trace": "The trace exited: no server is running",
    "the load of a copy": "copy-inline failed: it printed nothing",
    "the password": "The server accepted a wrong CHAP secret",
    "the password of the target": "Windows accepted a server with a wrong CHAP secret",
    "the data": "data.bin does not match the data that was written",
    "diskspd -c256M": "DISKSPD reported errors (exit status 1); see killed.txt",
    "the reconnect": "Timed out after 60 s waiting for a write after the reconnect",
    "the second connection": "Windows added no connection: Too many connections.",
    "the disc": "Windows read the wrong data from the disc",
    "the witness": "Timed out after 60 s waiting for the witness to go online",
    "the lock": "Windows mounted it, so a virtual machine could damage it",
    "the recovery": "Timed out after 90 s waiting for the service to restart",
    "the event": "The event does not give the reason",
    "the watcher": "See internal_error in server-1.log, server-service-config.log",
    "the checksum": "package.zip.sha256",
    "Test-VHD": "Test-VHD reports that the image is invalid",
}

# A missing prerequisite, the step that is skipped without it, and the expected remark.
PREREQUISITES = [
    (
        "a free machine",
        "Install the package",
        "pyiscsi-target is already installed on this machine",
    ),
    (
        "Windows Server",
        "Install Failover Clustering",
        "only Windows Server has Failover-Clustering",
    ),
    ("a plain file", ROUTES, "the route 'inline' is not available: it is compressed"),
    ("shadow storage", SHADOW_COPY, "Windows cannot create a shadow copy (code 6)"),
    ("the restart", "Install Failover Clustering", "Windows must be restarted first"),
    ("the network", "Install Multipath I/O", "this machine has no address besides 127.0.0.1"),
    (
        "mpclaim",
        "Use one disk over two paths",
        "Windows sees two disks; it may need a restart first",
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
        self.last_line = done.stdout.splitlines()[-1]
        assert self.report.endswith(f"{self.last_line}\n")
        self.files = {path.name for path in results.iterdir()}


def test_all_powershell_parses(tmp_path):
    """This covers the scripts and the code blocks in the manual."""
    files = [*ROOT.glob("scripts/**/*.ps1"), *ROOT.glob("tests/scripts/*.ps*1")]
    for page in (*ROOT.glob("docs/*.md"), *ROOT.glob("docs/[!_]*/*.md")):
        for number, block in enumerate(BLOCKS.findall(page.read_text(encoding="utf-8"))):
            files.append(tmp_path / f"{page.parent.name}-{page.name}-{number}.ps1")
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
    assert proof.last_line == "A single-node cluster was tested."
    assert "OLTP: 200 IOPS inline, 100 with threads" in proof.remarks[ROUTES]
    assert "threads: alone 100 IOPS, slowest 812 ms; during a copy" in proof.remarks[DURING_COPY]
    assert re.match("inline: slowest write 812 ms.*; threads: ", proof.remarks[SHADOW_COPY])
    assert proof.remarks[RECONNECT] == f"{ONLY_CAPACITY}READ CAPACITY(10), READ(10), WRITE(10)"
    assert proof.files >= {"trace.txt", "reconnect.jsonl", "bundle-1.zip", "bundle-2.zip"}
    assert proof.left == ""
    steps = {name for name in proof.outcomes if not name.startswith("Undo: ")}
    assert steps == {step for _, step, _ in FAULTS} | {*INDEPENDENT_FAULTS.values(), "Log out"}


@pytest.mark.exhaustive(after=1)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("broken", "step", "next_step"), FAULTS)
def test_failed_step_is_reported_and_its_dependents_are_skipped(tmp_path, broken, step, next_step):
    installs = broken in ("pyiscsi-target install", "initiator write", "Format-Volume NTFS")
    proof = Proof(tmp_path, broken if installs else f"{broken},{NO_INSTALLATION}")
    failed = [name for name, outcome in proof.outcomes.items() if outcome == "fail"]
    assert failed[0] == step
    is_needed_again = broken in ("Disconnect-IscsiTarget", "status proof.toml")
    if next_step is None and not is_needed_again:
        assert failed == [step]
    assert f"| {step} | fail | {proof.remarks[step]} |" in proof.report
    assert proof.remarks[step].endswith(REMARKS.get(broken, f"{broken} is broken"))
    if next_step:
        assert proof.outcomes[next_step] == "not possible here"
        assert proof.remarks[next_step] == f"it needs the step '{step}', which did not pass"
    assert proof.exit_status == 1
    if step == "Serve disks" or proof.outcomes["Serve disks"] == "pass":
        assert "bundle-1.zip" in proof.files
    assert proof.left == ("a session" if broken == "Disconnect-IscsiTarget" else "")


@pytest.mark.exhaustive
def test_steps_that_match_english_text_are_not_checked_in_another_language(tmp_path):
    proof = Proof(tmp_path, f"English,Format-Volume ReFS,{NO_INSTALLATION}")
    for step in ("Validate the storage (Test-Cluster)", "Format with ReFS"):
        assert proof.outcomes[step] == "not possible here"
        assert proof.remarks[step].startswith("not checked")
    assert "Format-Volume ReFS is broken" in proof.remarks["Format with ReFS"]
    assert proof.outcomes["Configure the disk witness"] == "pass"


@pytest.mark.exhaustive
def test_read_of_block_0_after_a_reconnect_is_reported(tmp_path):
    proof = Proof(tmp_path, f"the partition table in the cache,{NO_INSTALLATION}")
    assert "block 0 read before the first write: yes" in proof.remarks[RECONNECT]


@pytest.mark.exhaustive
def test_each_independent_fault_fails_only_its_step(tmp_path):
    proof = Proof(tmp_path, ",".join(INDEPENDENT_FAULTS))
    failed = {name for name, outcome in proof.outcomes.items() if outcome == "fail"}
    assert failed == {*INDEPENDENT_FAULTS.values()}, proof.report
    for broken in INDEPENDENT_FAULTS.keys() & REMARKS:
        assert proof.remarks[INDEPENDENT_FAULTS[broken]] == REMARKS[broken]
    assert proof.left == ""


@pytest.mark.exhaustive
@pytest.mark.parametrize(("missing", "step", "why"), PREREQUISITES)
def test_step_without_its_prerequisite_is_skipped(tmp_path, missing, step, why):
    proof = Proof(tmp_path, f"{missing},{NO_INSTALLATION}")
    assert proof.outcomes[step] == "not possible here"
    assert proof.remarks[step] == why
    assert "fail" not in proof.outcomes.values(), proof.report
    lacks_cluster = step == "Install Failover Clustering"
    assert proof.last_line.startswith("No cluster was tested") == lacks_cluster
    assert proof.exit_status == int(lacks_cluster)
    assert proof.left == ""


@pytest.mark.exhaustive
def test_feature_that_needs_a_restart_stays_installed_and_the_run_fails(tmp_path):
    proof = Proof(tmp_path, f"the update,{NO_INSTALLATION}")
    assert "fail" not in proof.outcomes.values(), proof.report
    assert proof.exit_status == 1
    assert re.match("No cluster was tested.*must be restarted", proof.last_line)
    assert "again to test Failover-Clustering and Multipath-IO" in proof.report
    assert "Uninstall-WindowsFeature Multipath-IO" in proof.report
    assert proof.left == "a feature"


@pytest.mark.exhaustive
def test_run_after_the_restart_tests_the_cluster(tmp_path):
    proof = Proof(tmp_path, f"the update,{NO_INSTALLATION}", HAS_FEATURES="1")
    assert proof.outcomes["The cluster reclaims a preempted witness"] == "pass"
    assert proof.outcomes["Use one disk over two paths"] == "pass"
    assert proof.exit_status == 0


@pytest.mark.exhaustive
def test_run_without_a_cluster_passes_if_none_was_requested(tmp_path):
    proof = Proof(tmp_path, f"Windows Server,{NO_INSTALLATION}", NO_CLUSTER="1")
    assert proof.last_line.startswith("No cluster was tested")
    assert proof.exit_status == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(("user", "outcome"), [("Administrator", "pass"), ("x" * 40, "fail")])
def test_untagged_package_fits_into_the_temporary_directory(tmp_path, user, outcome):
    temporary = rf"C:\Users\{user}\AppData\Local\Temp\2"  # as in a Remote Desktop session
    top = "pyiscsi-target-0.2.0.dev1614+g5eb09ece9.d20261228-windows-x64/"
    longest = len(temporary) + len(top) + MAX_PATH_LENGTH - len(str(tmp_path / "temporary"))
    proof = Proof(tmp_path, f"Get-InitiatorPort,{NO_INSTALLATION}", LONGEST_PATH=str(longest))
    assert proof.outcomes["Unpack the package"] == outcome
    assert ("Set TMP" in proof.report) == (outcome == "fail")


def test_windows_is_not_changed_without_permission(tmp_path):
    proof = Proof(tmp_path, "Invoke-WebRequest", ANSWER="no")
    assert proof.outcomes["Install Failover Clustering"] == "not possible here"
    assert proof.remarks["Install Failover Clustering"] == "you did not allow it"
    assert proof.outcomes["Benchmark with DISKSPD"] == "not possible here"
    assert "fail" not in proof.outcomes.values()
    assert proof.last_line.startswith("No cluster was tested")
    assert proof.exit_status == 1
    assert proof.left == ""


@pytest.mark.exhaustive
def test_every_step_passes_with_the_real_program(tmp_path):
    """The commands, the config, the log and the JSON are those of this version."""
    proof = Proof(tmp_path, PYTHON=sys.executable)
    assert set(proof.outcomes.values()) == {"pass"}, proof.report
    assert "Write Exclusive - Registrants Only" in proof.report
    assert len(re.findall(r"slowest ping \d+ ms", proof.remarks[SHADOW_COPY])) == 2
    trace = (tmp_path / "results/trace.txt").read_text(encoding="ascii")
    assert "PREEMPT" in trace  # after the server was killed
    assert proof.remarks[RECONNECT].startswith(ONLY_CAPACITY)
    for bundle in ("bundle-1.zip", "bundle-2.zip"):
        assert zipfile.is_zipfile(tmp_path / "results" / bundle)
    assert proof.left == ""


def test_cleanup_removes_links_without_following_them(tmp_path):
    """The name of the folder is also a wildcard pattern that matches the other one."""
    folder, other = tmp_path / "proof-[1]", tmp_path / "proof-1"
    (folder / "nested").mkdir(parents=True)
    other.mkdir()
    (other / "kept").touch()
    (folder / "nested/.read-only").touch(0o444)
    (folder / "nested/link").symlink_to(other)
    (folder / "dangling").symlink_to(tmp_path / "missing")
    script = "$ErrorActionPreference = 'Stop'; . scripts/windows/run.ps1; Remove-Tree $env:FOLDER"
    run_tool([POWERSHELL, "-NoProfile", "-Command", script], env={"FOLDER": str(folder)})
    assert not folder.exists()
    assert (other / "kept").exists()
