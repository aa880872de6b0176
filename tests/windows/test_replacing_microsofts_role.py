"""The installed package where a lab's scripts expect Microsoft's role, under Wine.

Wine has no firewall and no WinTarget, so these tests write their settings to the registry.
"""

import os
from functools import partial
from pathlib import PureWindowsPath

import pytest

from tests.support.servers.server import Setup
from tests.windows.powershell import run_script
from tests.windows.shell import commands
from tests.windows.test_service import ENVIRONMENT, NAME, free_port, result_of, wine

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.name == "nt", reason="scripts/prove-windows.ps1 covers a real Windows"),
]

SERVICES = r"HKLM\SYSTEM\CurrentControlSet\Services"
FIREWALL = rf"{SERVICES}\SharedAccess\Parameters\FirewallPolicy"
MODULES = r"C:\Program Files\WindowsPowerShell\Modules"
SCRIPT = r"""
$ErrorActionPreference = 'Stop'
$null = New-PSDrive E FileSystem E:\  # Wine does not list a drive that is added while it runs
New-IscsiVirtualDisk E:\quorum.vhdx -Size 64MB | ForEach-Object Path
$null = Checkpoint-IscsiVirtualDisk E:\quorum.vhdx
"""


def set_value(windows, key, name, value):
    kind = "REG_DWORD" if isinstance(value, int) else "REG_SZ"
    done = wine(windows, "reg", "add", key, "/v", name, "/t", kind, "/d", str(value), "/f")
    assert done.returncode == 0, done.stdout + done.stderr


def test_new_session_uses_the_module_and_puts_a_disk_in_a_root(
    fresh_windows, windows_package, tmp_path
):
    windows, program = fresh_windows, windows_package / f"{NAME}.exe"
    port = free_port()
    (drive_e := tmp_path / "e").mkdir(0o755)
    (windows.drive_c.parent / "dosdevices/e:").symlink_to(drive_e)
    (microsoft := windows.drive_c / "Microsoft/IscsiTarget").mkdir(parents=True)
    (microsoft / "IscsiTarget.psm1").write_text("function New-IscsiVirtualDisk { 'Microsoft' }")
    set_value(windows, ENVIRONMENT, "PSModulePath", rf"{MODULES};C:\Microsoft")  # as on Windows
    (script := windows.drive_c / "lab.ps1").write_text(SCRIPT)

    options = ("--portal", f"127.0.0.1:{port}", "--web", "off", "--autoload-module")
    result_of(windows, program, "install", *options)
    output = run_script(windows, windows.path(script))
    assert "Microsoft" not in output
    assert "create access to E:\\" in output
    assert len([*drive_e.glob("quorum*.vhdx")]) == 2

    config = windows.drive_c / "ProgramData" / NAME / "config.toml"
    # Only the module reads this edit, so nothing listens on the port.
    config.write_text(config.read_text().replace(f":{port}", ":3260"))
    wine(windows, "sc", "create", "WinTarget", "binpath=", r"C:\a.exe", "start=", "auto")
    script.write_text("Import-Module IscsiTarget")
    assert "Set-Service WinTarget" in run_script(windows, windows.path(script))

    result_of(windows, program, "uninstall")
    assert os.listdir(windows.drive_c.joinpath(*PureWindowsPath(MODULES).parts[1:])) == []


def test_check_reports_the_firewall_and_microsofts_service(fresh_windows):
    windows, lab = fresh_windows, fresh_windows.drive_c / "lab"
    lab.mkdir()
    # The server would wait for this address, so nothing listens on the port.
    setup = Setup({"a": {"path": "ram:", "size": "1MiB"}}, portals=["192.0.2.1:3260"])
    config = windows.path(setup.write(lab))
    with commands(windows) as run:
        check = partial(run, "check", config, status=1)
        assert "[warning]" not in check()
        set_value(windows, rf"{FIREWALL}\PublicProfile", "EnableFirewall", 1)
        wine(windows, "sc", "create", "WinTarget", "binpath=", r"C:\a.exe", "start=", "auto")
        output = check()
        assert "blocks port 3260 on 192.0.2.1 (public network)" in output
        assert "Set-Service WinTarget" in output

        rule = "v2.30|Action=Allow|Active=TRUE|Dir=In|Protocol=6|Profile=Public|LPort=3260|"
        set_value(windows, rf"{FIREWALL}\FirewallRules", "{1}", rule)
        set_value(windows, rf"{SERVICES}\WinTarget", "Start", 4)
        assert "[warning]" not in check()
