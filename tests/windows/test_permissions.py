"""Grants and drive roots with Windows' own paths and calls.

Wine does not store ACLs. `tests/admin/hosting/grants` checks who has access afterwards.
"""

import json
import os
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest

from pyiscsi_target.windows.service_command import InstalledService
from tests.support.servers.server import Setup
from tests.windows.shell import commands, run_inside

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.name == "nt", reason="scripts/prove-windows.ps1 covers a real Windows"),
]

CONFIG = r"C:\lab\config.toml"


@pytest.mark.exhaustive
def test_service_is_granted_dedicated_directories_and_single_images_in_a_root(
    fresh_windows, tmp_path
):
    windows, drive_e, lab = fresh_windows, tmp_path / "e", fresh_windows.drive_c / "lab"
    drive_e.mkdir(0o755)
    (windows.drive_c.parent / "dosdevices/e:").symlink_to(drive_e)
    lab.mkdir()
    (lab / "a.img").write_bytes(bytes(1 << 20))
    Setup({"a": {"path": "a.img"}}, server={"state_dir": "state"}).write(lab)
    command = InstalledService("lab", Path(r"C:\python.exe"), Path(CONFIG.upper())).command
    registered = run_inside(
        replace(windows, command=["wine", "sc"]), "create", "lab", "binpath=", command
    )
    assert registered.returncode == 0, registered.stdout

    with commands(windows) as run:

        def result(*words, status=0):
            output = run(*words, "--json", status=status)
            return json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]

        def create(image, status=0):
            words = ("disk", "attach", image, "--create", "--size", "4MiB", "--config", CONFIG)
            return result(*words, status=status)

        run("backup", CONFIG, "E:\\")
        run("backup", CONFIG, "E:\\", "--keep", "1")
        run("backups", "verify", CONFIG, "E:\\")
        run("restore", "E:\\", "E:\\", "--yes")
        before = sorted(drive_e.iterdir())
        assert len([*drive_e.glob("2*")]) == 1
        assert (drive_e / "config.disks/a.img").is_file()

        for image, directory in {
            r"C:\q.vhdx": "C:\\",
            r"\\?\C:\q.vhdx": "C:\\",
            r"C:\users\other\Documents\WindowsPowerShell\q.vhdx": "WindowsPowerShell",
            r"c:\WINDOWS\system32\q.vhdx": r"C:\windows\system32",
            r"C:\PROG~FBU\q.vhdx": r"C:\Program Files",
            r"Q:\disks\q.vhdx": "Q:\\",
        }.items():
            (error,) = create(image, status=1)["errors"]
            assert directory.lower() in error.lower()
        run("schedule", "add", CONFIG, "nightly", "E:\\", status=1)
        assert sorted(drive_e.iterdir()) == before

        (grant,) = create(r"C:\iSCSIVirtualDisks\q.vhdx")["grants"]
        assert grant == {"service": "lab", "path": r"C:\iSCSIVirtualDisks", "access": "modify"}
        assert (windows.drive_c / "iSCSIVirtualDisks/q.vhdx").is_file()
        # Wine does not store the grant, but an unrelated command must not repeat it.
        assert "grants" not in result("allow", CONFIG, "iqn.2026-11.example.test:node")
        (grant,) = result("schedule", "add", CONFIG, "nightly", r"E:\backups")["grants"]
        assert grant["path"] == r"E:\backups"

        in_root = {one["path"]: one["access"] for one in create(r"E:\quorum.vhdx")["grants"]}
        assert in_root == {"E:\\": "create", r"E:\quorum.vhdx": "modify"}
        (drive_e / "setup.exe").touch()
        assert "programs" in create(r"E:\data.vhdx", status=1)["errors"][0]

        run("report", CONFIG, "--output", r"C:\lab\report.zip")
    with zipfile.ZipFile(lab / "report.zip") as bundle:
        assert b"Traceback" not in bundle.read("event-log.txt")
        assert json.loads(bundle.read("service.json"))["services"][0]["state"] == "stopped"
        assert rb"E:\backups: O:" in bundle.read("permissions.txt")
