<#
.SYNOPSIS
Finds out whether this Windows machine works with disks of pyiscsi-target.

.DESCRIPTION
Installs the program into a temporary folder, serves three disks on this machine, and uses them as a
host does: with Microsoft's initiator, NTFS and ReFS, under load, and after a killed server. On
Windows Server, one of them also becomes the witness of a failover cluster, and one is used over two
paths. Finally, it installs and tests the Windows service. Each step ends in "pass", "fail" or "not
possible here". The results are written to one folder, without secrets, which you can attach to a
bug report.

The script uses only disks, sessions and portals of its own. Before it installs a Windows feature or
changes a setting, it asks. At the end it undoes all that it has changed, and says so if something
cannot be undone.

It has never run on a real Windows, only on stand-ins for Windows' commands.

.EXAMPLE
powershell -ExecutionPolicy Bypass -File scripts\prove-windows.ps1
#>
#Requires -Version 5.1
#Requires -RunAsAdministrator
[CmdletBinding()]
param(
    # For the results. It must not exist yet.
    [string] $Folder = (Join-Path $PWD ('windows-proof-' + (Get-Date -Format 'yyyyMMdd-HHmmss'))),
    # Answer all questions with yes, for example in a workflow.
    [switch] $Yes,
    # Leave out the steps with a failover cluster.
    [switch] $NoCluster,
    # Microsoft's diskspd.exe. Without it, the script downloads it.
    [string] $DiskSpd
)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'  # it makes downloads slow

$parts = Join-Path $PSScriptRoot 'windows'
. (Join-Path $parts 'run.ps1')
. (Join-Path $parts 'server.ps1')
. (Join-Path $parts 'login.ps1')
. (Join-Path $parts 'disk.ps1')
. (Join-Path $parts 'cluster.ps1')
. (Join-Path $parts 'paths.ps1')
. (Join-Path $parts 'end.ps1')
. (Join-Path $parts 'service.ps1')

if (Test-Path $Folder) { throw "$Folder exists already; name another -Folder" }
$null = New-Item -ItemType Directory $Folder
$lab = New-Lab -Folder (Resolve-Path $Folder).Path -Yes:$Yes -DiskSpd $DiskSpd
$steps = @($serverSteps) + $loginSteps + $diskSteps
if (-not $NoCluster) { $steps += $clusterSteps }
$steps += $pathSteps + $lastSteps + $serviceSteps
try {
    foreach ($step in $steps) { Invoke-Step $lab $step }
}
finally {
    Undo-All $lab
    Write-Report $lab
}
if ($lab.Results | Where-Object Outcome -EQ 'fail') { exit 1 }
