#Requires -Version 5.1
<#
.SYNOPSIS
Takes checkpoints of Hyper-V virtual machines and a snapshot of their iSCSI disks, for Reset-Lab.ps1.

.DESCRIPTION
Running machines are paused and saved, and continue afterwards. Machines that are shut down stay off.
The checkpoint type of each machine is changed to Standard.

This script has been tested with stand-ins for Hyper-V's cmdlets, but has not run on Hyper-V.

.EXAMPLE
.\Save-Lab.ps1 -VMName dc, node1, node2 -Checkpoint demo
#>
[CmdletBinding()]
param(
    # The exact names of the virtual machines, including all that use the disks.
    [Parameter(Mandatory)] [string[]] $VMName,
    # The names of the disks in the server's config. The default is all writable image files.
    [ValidateNotNullOrEmpty()] [string[]] $Disk,
    # The name of the new checkpoints and snapshots.
    [Parameter(Mandatory)] [string] $Checkpoint,
    # The server's config, unless pyiscsi-target finds it automatically.
    [ValidateNotNullOrEmpty()] [string] $Config
)

$ErrorActionPreference = 'Stop'
$configOption = @()
if ($Config) { $configOption = '--config', (Convert-Path -LiteralPath $Config) }

function Invoke-Disk([string[]] $Command, [string[]] $Names) {
    $ErrorActionPreference = 'Continue'  # or PowerShell 5.1 may stop at a note on standard error
    $global:LASTEXITCODE = -1  # in case the program cannot be started
    pyiscsi-target disk @Command @configOption '--' @Names
    if ($global:LASTEXITCODE -ne 0) { throw "pyiscsi-target disk $Command failed with exit code $global:LASTEXITCODE." }
}

function Get-Machine {
    # Get-VM -Name would expand wildcards, and Hyper-V allows duplicate names.
    $all = Get-VM
    foreach ($name in $VMName | Sort-Object -Unique) {
        $found = @($all | Where-Object Name -eq $name)
        if ($found.Count -ne 1) { throw "There are $($found.Count) virtual machines named `"$name`", but there must be one." }
        $found
    }
}

function Get-LabDisk {
    # Returns the names of the lab's disks, and the other disks of their targets.
    try { $list = Invoke-Disk 'list', '--json' @() | Out-String | ConvertFrom-Json }
    catch {
        if ($Config -or $global:LASTEXITCODE -ne 2) { throw }
        throw "No usable config was found. Specify the server's config with -Config."
    }
    $names = $Disk
    if (-not $Disk) {
        $images = $list.disks | Where-Object { $_.supports_snapshots -and -not $_.read_only -and -not $_.discard_on_exit }
        $names = @($images | ForEach-Object name)
        if (-not $names) { throw "$($list.config) has no writable image file." }
    }
    $targets = @($list.disks | Where-Object name -cin $names | ForEach-Object luns | ForEach-Object target | Sort-Object -Unique)
    if (-not $Disk -and $targets.Count -gt 1) {
        throw 'The disks belong to several targets, as "pyiscsi-target disk list" shows. Specify those of the lab with -Disk.'
    }
    $others = $list.disks | Where-Object { $_.name -cnotin $names -and ($_.luns | Where-Object target -in $targets) }
    @{ Names = $names; Others = @($others) }
}

$labState = 'This run has changed nothing.'
$cleanup = @()
try {
    # An old checkpoint must never be paired with a new snapshot, or the reverse.
    $machines = Get-Machine
    foreach ($machine in $machines) {
        if ($machine.State -notin 'Running', 'Paused', 'Saved', 'Off') {
            throw "`"$($machine.Name)`" is in the state $($machine.State). Try again when it is running or off."
        }
        if (Get-VMSnapshot -VM $machine | Where-Object Name -eq $Checkpoint) {
            throw "`"$($machine.Name)`" already has a checkpoint `"$Checkpoint`". Choose another name."
        }
    }
    $disks = Get-LabDisk
    # This rejects a used or invalid name. Without -Disk, it also rejects disks that must be named explicitly.
    $null = Invoke-Disk 'snapshot', '--dry-run' @(@($Checkpoint) + $Disk | Where-Object { $_ })
    foreach ($other in $disks.Others) {
        Write-Warning "Disk `"$($other.name)`" of the same target is left out, so Reset-Lab.ps1 will not restore it."
    }

    # Saving takes a while, during which a running node would evict the saved one.
    $labState = 'The lab was not saved, and its machines may be paused or saved. Resume them, or run this script again.'
    $machines | Where-Object CheckpointType -ne 'Standard' | Set-VM -CheckpointType Standard
    $machines | Where-Object State -eq 'Running' | Suspend-VM
    $machines | Where-Object State -notin 'Saved', 'Off' | Save-VM

    foreach ($machine in $machines) {
        $cleanup += "Get-VM -Id $($machine.Id) | Remove-VMSnapshot -Name '$Checkpoint'  # $($machine.Name)"
        Checkpoint-VM -VM $machine -SnapshotName $Checkpoint
    }
    foreach ($name in $disks.Names) {
        $quoted = $configOption + $Checkpoint + $name | ForEach-Object { "'" + $_.Replace("'", "''") + "'" }
        $cleanup += "pyiscsi-target disk delete-snapshot $quoted"
    }
    Invoke-Disk 'snapshot' (@($Checkpoint) + $disks.Names)
    $cleanup = @()

    # Without -AsJob, each machine would run alone while the next one loads its memory.
    $labState = "The lab was saved as `"$Checkpoint`", but some machines have not resumed. Start them, or run Reset-Lab.ps1."
    $jobs = foreach ($machine in $machines | Where-Object State -ne 'Off') { Start-VM -VM $machine -AsJob }
    if ($jobs) { $jobs | Wait-Job | Receive-Job }
    if (Get-Machine | Where-Object State -notin 'Running', 'Off') { throw 'A virtual machine did not start.' }
    $labState = $null
    Write-Host "Saved the lab as `"$Checkpoint`"."
}
finally {
    # Unlike a catch block, this also runs after Ctrl-C.
    if ($labState) { Write-Warning $labState }
    if ($cleanup) {
        Write-Warning 'Before you use this name again, delete the following. Some of them may not have been created.'
        $cleanup | ForEach-Object { Write-Host "    $_" }
    }
}
