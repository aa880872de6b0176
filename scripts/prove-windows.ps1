<#
.SYNOPSIS
Tests whether this Windows machine works with pyiscsi-target disks.

.DESCRIPTION
Unpacks the Windows package into a temporary folder, serves three disks on this machine, and uses them with
Microsoft's initiator, NTFS and ReFS, under load, and after the server is killed. It reports the
commands that Windows sends after a reconnect, which the rule for stale hosts depends on. It tests ODX
and a DVD drive, and measures both I/O routes, including during a copy and a shadow copy.
On Windows Server, one disk also becomes the witness of a failover cluster, and one is used over two
paths. The script also installs, upgrades and uninstalls the package, unless it is already installed,
and tests the service and the PowerShell module. Each step ends in "pass", "fail" or "not possible
here". The results, a trace and support bundles are written to one folder, without secrets, which you
can attach to a bug report.

The last line states whether a cluster was tested. The exit status is 1 if a step has failed, or if
no cluster was tested and -NoCluster was not specified.

The script uses only the disks, sessions and portals that it creates. It asks before it installs a
Windows feature or changes a setting. At the end, it undoes its changes and reports any that cannot
be undone. A feature that needs a restart stays installed: restart, and run the script again.

It has been tested only with mock cmdlets, not on a real Windows system.

.EXAMPLE
powershell -ExecutionPolicy Bypass -File scripts\prove-windows.ps1 pyiscsi-target-0.2.0-windows-x64.zip
#>
#Requires -Version 5.1
#Requires -RunAsAdministrator
[CmdletBinding()]
param(
    # The package to test, from a release or from `make windows-zip`.
    [Parameter(Mandatory)] [string] $Zip,
    # The folder for the results. It must not exist yet.
    [string] $Folder = (Join-Path $PWD ('windows-proof-' + (Get-Date -Format 'yyyyMMdd-HHmmss'))),
    # Answer all questions with yes, for example in a workflow.
    [switch] $Yes,
    # Skip the failover cluster steps, which need Windows Server.
    [switch] $NoCluster,
    # Microsoft's diskspd.exe. Without it, the script downloads it.
    [string] $DiskSpd
)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'  # progress bars slow down downloads

$parts = Join-Path $PSScriptRoot 'windows'
. (Join-Path $parts 'run.ps1')
. (Join-Path $parts 'server.ps1')
. (Join-Path $parts 'evidence.ps1')
. (Join-Path $parts 'login.ps1')
. (Join-Path $parts 'disk.ps1')
. (Join-Path $parts 'reconnect.ps1')
. (Join-Path $parts 'optional.ps1')
. (Join-Path $parts 'routes.ps1')
. (Join-Path $parts 'cluster.ps1')
. (Join-Path $parts 'paths.ps1')
. (Join-Path $parts 'end.ps1')
. (Join-Path $parts 'install.ps1')
. (Join-Path $parts 'service.ps1')
. (Join-Path $parts 'module.ps1')

$packages = @(Resolve-Path $Zip)
if ($packages.Count -ne 1) { throw "$Zip must match exactly one file" }
if (Test-Path $Folder) { throw "$Folder already exists; specify another -Folder" }
$null = New-Item -ItemType Directory $Folder
$lab = New-Lab -Zip $packages[0].ProviderPath -Folder (Resolve-Path $Folder).Path -Yes:$Yes -DiskSpd $DiskSpd
$steps = @($serverSteps) + $traceSteps + $loginSteps + $diskSteps + $reconnectSteps + $optionalSteps + $routeSteps
$steps += $installSteps + $serviceSteps + $moduleSteps + $upgradeSteps
if (-not $NoCluster) { $steps += $clusterSteps }
$steps += $pathSteps + $lastSteps
try {
    foreach ($step in $steps) { Invoke-Step $lab $step }
}
finally {
    Undo-All $lab
    $obstacle = Get-ClusterObstacle $lab
    if ($NoCluster) { Write-Report $lab 'No cluster was tested, because -NoCluster was specified.' }
    elseif ($obstacle) { Write-Report $lab "No cluster was tested. $obstacle. To run without one, specify -NoCluster." }
    else { Write-Report $lab 'A single-node cluster was tested.' }
}
if ($lab.Results | Where-Object Outcome -EQ 'fail') { exit 1 }
if ($obstacle -and -not $NoCluster) { exit 1 }
exit 0  # or a workflow would use the status of the last program
