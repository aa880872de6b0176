"""The module's interface, and how it is found and loaded. These tests need no server."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.cli.powershell import MODULE_DIRECTORY
from pyiscsi_target.service.program import ProgramDirectory
from tests.powershell.hyper_v import SCRIPTS
from tests.powershell.session import running_powershell

# From docset/winserver2022-ps/iscsitarget in github.com/MicrosoftDocs/windows-powershell-docs.
# A row lists the parameters of all sets, then those of each set, starting with the default one.
# A parameter is NAME[/ALIAS][@POSITION], then < if it is bound from the pipeline by property name,
# and ! if it is mandatory. All cmdlets also have REMOTE.
REMOTE = "ComputerName< Credential<"
REFERENCE = {
    "New-IscsiServerTarget": ["TargetName@0<! InitiatorIds< ClusterGroupName"],
    "Get-IscsiServerTarget": [
        "ClusterGroupName",
        "TargetName@0<",
        "Path/DevicePath<",
        "InitiatorId<",
    ],
    "Set-IscsiServerTarget": [
        "TargetIqn< Description< Enable< EnableChap Chap EnableReverseChap ReverseChap"
        " MaxReceiveDataSegmentLength< FirstBurstLength< MaxBurstLength< ReceiveBufferCount<"
        " EnforceIdleTimeoutDetection< InitiatorIds< PassThru",
        "TargetName@0<!",
        "InputObject!",
    ],
    "Remove-IscsiServerTarget": ["", "TargetName@0<!", "InputObject!"],
    "New-IscsiVirtualDisk": [
        "Description< Path/DevicePath@0<! PhysicalSectorSizeBytes BlockSizeBytes",
        "SizeBytes/Size@1<! LogicalSectorSizeBytes",
        "SizeBytes/Size@1< ParentPath<!",
        "SizeBytes/Size@1<! LogicalSectorSizeBytes UseFixed/Fixed! DoNotClearData",
    ],
    "Import-IscsiVirtualDisk": ["Description< Path/DevicePath@0<! ParentPath PassThru"],
    "Get-IscsiVirtualDisk": [
        "ClusterGroupName",
        "Path/DevicePath@0<",
        "TargetName<",
        "InitiatorId<",
    ],
    "Set-IscsiVirtualDisk": [
        "Description< PassThru Enable<",
        "Path/DevicePath@0<!",
        "InputObject!",
    ],
    "Resize-IscsiVirtualDisk": [
        "SizeBytes/Size@1! PassThru",
        "Path/DevicePath@0<!",
        "InputObject!",
    ],
    "Remove-IscsiVirtualDisk": ["", "Path/DevicePath@0<!", "InputObject!"],
    "Add-IscsiVirtualDiskTargetMapping": ["TargetName@0<! Path/DevicePath@1<! Lun"],
    "Remove-IscsiVirtualDiskTargetMapping": ["TargetName@0<! Path/DevicePath@1<!"],
    "Checkpoint-IscsiVirtualDisk": ["Description< OriginalPath/Path@0<!"],
    "Restore-IscsiVirtualDisk": ["", "SnapshotId@0<!", "InputObject!"],
    "Get-IscsiVirtualDiskSnapshot": ["", "OriginalPath/Path@0<", "SnapshotId<"],
    "Set-IscsiVirtualDiskSnapshot": ["Description< PassThru", "SnapshotId@0<!", "InputObject!"],
    "Remove-IscsiVirtualDiskSnapshot": ["", "SnapshotId@0<!", "InputObject!"],
    "Get-IscsiTargetServerSetting": [""],
    "Set-IscsiTargetServerSetting": ["PassThru", "IP@0! Port Enable", "DisableRemoteManagement!"],
}
# The other cmdlets in that reference.
UNSUPPORTED = [
    "Convert-IscsiVirtualDisk",
    "Dismount-IscsiVirtualDiskSnapshot",
    "Export-IscsiTargetServerConfiguration",
    "Export-IscsiVirtualDiskSnapshot",
    "Import-IscsiTargetServerConfiguration",
    "Mount-IscsiVirtualDiskSnapshot",
    "Stop-IscsiVirtualDiskOperation",
]

# Prints each parameter set of $name in the notation above. -Force is an addition of this module,
# and so is the -ParentPath of Import-IscsiVirtualDisk.
DESCRIBE = """
$common = [Management.Automation.Cmdlet]::CommonParameters + 'Force'
(Get-Command $name).ParameterSets | Sort-Object { -not $_.IsDefault } | ForEach-Object {
    $words = foreach ($it in $_.Parameters | Where-Object Name -notin $common) {
        (@($it.Name) + $it.Aliases -join '/') + "@$($it.Position)" * ($it.Position -ge 0) +
            '<' * $it.ValueFromPipelineByPropertyName + '!' * $it.IsMandatory +
            ' ByValue' * $it.ValueFromPipeline
    }
    "$words"
}
"""

# Where the package is, and the command that belongs to it.
LAYOUTS = {
    "venv": ("lib/python3.12/site-packages", "bin/pyiscsi-target"),
    "Debian": ("local/lib/python3.11/dist-packages", "local/bin/pyiscsi-target"),
    "Windows venv": ("Lib/site-packages", "Scripts/pyiscsi-target.exe"),
    "Windows user": ("Python312/site-packages", "Python312/Scripts/pyiscsi-target.exe"),
    "Windows zip": ("python/Lib/site-packages", "python/python.exe"),
    "checkout": (".", ".venv/bin/pyiscsi-target"),
}


@pytest.fixture(scope="module")
def shared_powershell():
    with running_powershell() as powershell:
        powershell.run("$path, $modulePath = $env:PATH, $env:PSModulePath")
        yield powershell


@pytest.fixture
def powershell(shared_powershell):
    """PowerShell without the module."""
    yield shared_powershell
    shared_powershell.run(
        "Get-Module *IscsiTarget | Remove-Module; $env:PATH, $env:PSModulePath = $path, $modulePath"
    )


@pytest.fixture
def imported(powershell):
    powershell.run("Import-Module $module", module=MODULE_DIRECTORY)
    return powershell


@pytest.fixture
def microsoft(powershell, tmp_path):
    """Install a module that stands in for Microsoft's."""
    (tmp_path / "IscsiTarget").mkdir()
    functions = (f"function {name} {{ 'Microsoft' }}" for name in (*REFERENCE, *UNSUPPORTED))
    (tmp_path / "IscsiTarget/IscsiTarget.psm1").write_text("\n".join(functions))
    powershell.run('$env:PSModulePath += ":$directory"', directory=tmp_path)


def write_program(path, prints):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'#!/bin/sh\necho "$@" > "$0.arguments"\necho \'{json.dumps(prints)}\'\n')
    path.chmod(0o755)
    return Path(f"{path}.arguments")


def test_command_prints_the_directory_of_the_manifest():
    path = CliRunner().invoke(main, ["powershell"]).stdout.strip()
    assert Path(path, "PyIscsiTarget.psd1").is_file()
    result = json.loads(CliRunner().invoke(main, ["powershell", "--json"]).stdout)
    assert result == {"path": path, "warnings": []}


@pytest.mark.parametrize(("name", "status"), [("José", 0), ("日本", 1)])
def test_path_is_printed_in_the_console_code_page_on_windows(name, status, monkeypatch):
    command = sys.modules["pyiscsi_target.cli.powershell"]
    monkeypatch.setattr(command, "MODULE_DIRECTORY", Path(name))
    monkeypatch.setattr(command, "_pipe_encoding", lambda: "cp437")
    result = CliRunner().invoke(main, ["powershell"])
    assert result.exit_code == status
    assert result.stdout_bytes == (b"" if status else b"Jos\x82\n")


def test_files_are_ascii_for_windows_powershell():
    files = [path for path in MODULE_DIRECTORY.rglob("*") if path.is_file()]
    assert files
    files += SCRIPTS.iterdir()
    assert [path for path in files if not path.read_bytes().isascii()] == []


@pytest.mark.slow
def test_no_syntax_of_powershell_7_is_used(powershell):
    script = r"""
        $operators = 'QuestionMark', 'QuestionQuestion', 'QuestionQuestionEquals', 'QuestionDot',
            'QuestionLBracket', 'AndAnd', 'OrOr', 'Clean'
        foreach ($file in Get-ChildItem $directories -Recurse -Include *.ps1, *.ps?1) {
            $tokens = $found = $null
            $null = [Management.Automation.Language.Parser]::ParseFile($file, [ref] $tokens, [ref] $found)
            $found
            $tokens | Where-Object { "$($_.Kind)" -in $operators -or $_.Text -match '^\$Is(Windows|Linux)|`[eu]' } |
                ForEach-Object { "$($_.Extent.File):$($_.Extent.StartLineNumber)" }
        }
    """  # noqa: E501
    assert powershell.run(script, directories=[MODULE_DIRECTORY, SCRIPTS]) == []


@pytest.mark.slow
def test_parameters_match_the_reference(imported):
    for name, (shared, *sets) in REFERENCE.items():
        expected = [sorted(f"{REMOTE} {shared} {one}".split()) for one in sets or [""]]
        found = [sorted(one.split()) for one in imported.run(DESCRIBE, name=name)]
        assert (name, found[0], sorted(found)) == (name, expected[0], sorted(expected))


@pytest.mark.slow
def test_only_the_reference_is_exported_and_every_parameter_has_help(imported):
    exported = imported.run("(Get-Module PyIscsiTarget).ExportedCommands.Keys")
    assert sorted(exported) == sorted([*REFERENCE, *UNSUPPORTED, "Expand-IscsiVirtualDisk"])
    script = """
        foreach ($help in $names | ForEach-Object { Get-Help $_ }) {
            if (-not $help.examples) { $help.Name }
            $help.parameters.parameter | Where-Object { -not $_.description } | ForEach-Object name
        }
    """
    assert imported.run(script, names=[*REFERENCE]) == []


@pytest.mark.exhaustive
@pytest.mark.usefixtures("microsoft")
def test_microsofts_module_is_hidden_only_while_this_one_is_imported(powershell):
    powershell.run(
        '$env:PSModulePath = "${parent}:$env:PSModulePath"', parent=MODULE_DIRECTORY.parent
    )
    assert powershell.run("Get-IscsiServerTarget") == ["Microsoft"]
    powershell.run("Import-Module $module; Import-Module IscsiTarget", module=MODULE_DIRECTORY)
    assert powershell.run("(Get-Command Get-IscsiServerTarget).Source") == ["PyIscsiTarget"]
    powershell.run("Remove-Module PyIscsiTarget")
    assert powershell.run("Get-IscsiServerTarget") == ["Microsoft"]
    assert powershell.run("Import-Module IscsiTarget; Get-IscsiServerTarget") == ["Microsoft"]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("microsoft")
def test_autoloaded_module_takes_the_place_of_microsofts(powershell, tmp_path):
    program = ProgramDirectory(tmp_path / "Program Files")
    shutil.copytree(MODULE_DIRECTORY, program.module)
    shutil.copytree(MODULE_DIRECTORY / "Autoload", program.autoload)
    arguments = write_program(program.launcher, {"targets": []})
    powershell.run(
        '$env:PSModulePath = "${first}:$env:PSModulePath"', first=program.autoload.parent
    )
    assert powershell.run("Get-IscsiServerTarget") == []
    assert arguments.read_text().startswith("target list")


def test_every_cmdlet_triggers_the_autoload():
    manifest = (MODULE_DIRECTORY / "Autoload/IscsiTarget.psd1").read_text()
    assert [name for name in (*REFERENCE, *UNSUPPORTED) if f"'{name}'" not in manifest] == []


@pytest.mark.slow
@pytest.mark.usefixtures("microsoft")
def test_unsupported_cmdlets_fail_instead_of_loading_microsofts(imported):
    for name in UNSUPPORTED:
        assert name in imported.fails(f"{name} x -Path y -Enable $false", "NotImplemented")


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    ("call", "alternative"),
    [
        ("New-IscsiServerTarget a -ComputerName other.example.test", "Invoke-Command"),
        ("New-IscsiServerTarget a -ClusterGroupName group", "-ClusterGroupName"),
        ("Remove-IscsiVirtualDisk a.vhdx -Credential $credential", "Invoke-Command"),
        ("Set-IscsiServerTarget a -EnforceIdleTimeoutDetection $false", "ping_timeout_s"),
        ("Set-IscsiVirtualDisk a.vhdx -Enable $false", "Remove-IscsiVirtualDiskTargetMapping"),
    ],
)
def test_unsupported_parameter_fails_before_the_command_runs(imported, call, alternative):
    imported.run("$credential = [pscredential]::new('admin', [securestring]::new())")
    assert alternative in imported.fails(call, "NotImplemented")


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    "call",
    [
        'Remove-IscsiServerTarget "sql`0-old"',
        "Remove-IscsiVirtualDisk Q:/data.vhdx",
        "Remove-IscsiVirtualDisk Env:/data.vhdx",
        "Set-IscsiServerTarget sql -Chap ([pscredential]::new('a', $twoLines))",
    ],
)
def test_value_that_cannot_be_passed_unchanged_is_rejected(imported, call):
    imported.run('$twoLines = ConvertTo-SecureString "first`nsecond" -AsPlainText -Force')
    imported.fails(call, "InvalidArgument")


@pytest.mark.slow
def test_errors_follow_the_error_action(imported):
    script = """
        $call = @{ ComputerName = 'other.example.test' }
        $Error.Clear()
        Get-IscsiVirtualDisk @call -ErrorAction Ignore
        $Error.Count
        Get-IscsiVirtualDisk @call -ErrorAction SilentlyContinue -ErrorVariable problems
        $?, $problems.Count
        try { Get-IscsiVirtualDisk @call -ErrorAction Stop }
        catch [Microsoft.Iscsi.Target.Commands.IscsiCmdException] { 'parameter' }
        try { & { $ErrorActionPreference = 'Stop'; Get-IscsiVirtualDisk @call } }
        catch { 'preference' }
    """
    assert imported.run(script) == [0, False, 1, "parameter", "preference"]


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("layout", [*LAYOUTS, "installed zip"])
def test_module_runs_the_command_of_its_own_installation(powershell, tmp_path, layout):
    root = tmp_path / "O'Neil $é"
    if layout in LAYOUTS:
        packages, program = LAYOUTS[layout]
        module = root / packages / "pyiscsi_target/powershell/PyIscsiTarget"
    else:
        module, program = root / "PyIscsiTarget", "pyiscsi-target.exe"
    shutil.copytree(MODULE_DIRECTORY, module)
    arguments = write_program(root / program, {"targets": []})
    powershell.run("Import-Module $module; Get-IscsiServerTarget", module=module)
    python = "-I -m pyiscsi_target " if layout == "Windows zip" else ""
    assert arguments.read_text() == f"{python}target list --json --\n"


@pytest.mark.exhaustive
def test_command_on_the_path_is_used_only_if_it_reports_this_module(powershell, tmp_path):
    module = tmp_path / "pyiscsi_target/powershell/PyIscsiTarget"
    shutil.copytree(MODULE_DIRECTORY, module)
    write_program(tmp_path / "other/pyiscsi-target", {"path": str(MODULE_DIRECTORY)})
    powershell.run('$env:PATH = "$root/other:$root/own"', root=tmp_path, module=module)
    assert str(module) in powershell.fails("Import-Module $module", "OperationStopped")
    own = write_program(tmp_path / "own/pyiscsi-target", {"path": str(module), "targets": []})
    powershell.run("Import-Module $module; Get-IscsiServerTarget")
    assert own.read_text().startswith("target list")
