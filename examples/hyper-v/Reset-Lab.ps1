#Requires -Version 5.1
<#
.SYNOPSIS
Returns Hyper-V virtual machines and their iSCSI disks to the state that Save-Lab.ps1 has saved.

.DESCRIPTION
Turns the machines off, restores the disks with their reservations, applies the checkpoints, and starts all machines.
Everything that has changed since the checkpoint is lost. To skip the question, add -Confirm:$false.
No machine is started unless everything was restored. After an error, run the script again.

This script has been tested with stand-ins for Hyper-V's cmdlets, but has not run on Hyper-V.

.EXAMPLE
.\Reset-Lab.ps1 -VMName dc, node1, node2 -Checkpoint demo
#>
[CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
param(
    # The exact names of the virtual machines, including all that use the disks.
    [Parameter(Mandatory)] [string[]] $VMName,
    # The names of the disks in the server's config. The default is all writable image files.
    [ValidateNotNullOrEmpty()] [string[]] $Disk,
    # The name of the checkpoints and snapshots.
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
    # Returns the names of the lab's disks, the other disks of their targets, and whether the server is running.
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
    @{ Names = $names; Others = @($others); IsServed = $list.running }
}

$labState = 'This run has changed nothing.'
try {
    $checkpoints = foreach ($machine in Get-Machine) {
        $found = @(Get-VMSnapshot -VM $machine | Where-Object Name -eq $Checkpoint)
        if ($found.Count -ne 1) {
            throw "`"$($machine.Name)`" has $($found.Count) checkpoints named `"$Checkpoint`", but must have one."
        }
        $found
    }
    $disks = Get-LabDisk
    $snapshots = Invoke-Disk 'snapshots', '--json' $disks.Names | Out-String | ConvertFrom-Json
    foreach ($other in $disks.Others) {
        if ($other.snapshots | Where-Object name -ceq $Checkpoint) {
            throw "Disk `"$($other.name)`" of the same target also has the snapshot `"$Checkpoint`". Include it in -Disk."
        }
    }
    foreach ($name in $disks.Names) {
        $snapshot = $snapshots.$name | Where-Object { $_.name -ceq $Checkpoint -and $_.whole }
        if (-not $snapshot) {
            throw ("Disk `"$name`" has no complete snapshot `"$Checkpoint`" (the name is case-sensitive). " +
                'If the machines did not use it when the lab was saved, specify only the other disks with -Disk.')
        }
        if (-not $snapshot.has_reservations) {
            throw "Snapshot `"$Checkpoint`" of disk `"$name`" has no record of its reservations. Save the lab under a new name."
        }
    }

    Write-Host "Everything that has changed since `"$Checkpoint`" will be discarded:"
    foreach ($saved in $checkpoints) {
        Write-Host "    the memory and virtual disks of `"$($saved.VMName)`" (checkpoint of $($saved.CreationTime.ToString('g')))"
    }
    foreach ($name in $disks.Names) { Write-Host "    the data and reservations of disk `"$name`"" }
    if (-not $disks.IsServed) { Write-Warning 'The server is not running, so the machines will have no disks until you start it.' }
    if (-not $PSCmdlet.ShouldProcess($VMName -join ', ', "Turn off and reset to `"$Checkpoint`"")) { return }
    $ConfirmPreference = 'None'  # or -Confirm would ask again at every step

    $labState = 'Some machines may have been turned off, but nothing was restored. Run this script again.'
    Get-Machine | Where-Object State -notin 'Off', 'Saved' | Stop-VM -TurnOff

    # The disks come first, so that no machine holds the checkpoint's memory while a disk has newer data.
    $labState = 'The machines are stopped, and the disks may be partly restored. Do not start a machine; run this script again.'
    # The other disks were checked above. Without --alone, the restore could be refused with the machines already off.
    Invoke-Disk 'restore', '--with-reservations', '--alone' (@($Checkpoint) + $disks.Names)

    $labState = 'The disks were restored, but not all checkpoints. Do not start a machine; run this script again.'
    foreach ($saved in $checkpoints) { Restore-VMSnapshot -VMSnapshot $saved -Confirm:$false }

    # Without -AsJob, each machine would run alone while the next one loads its memory.
    $labState = 'The disks and checkpoints were restored, but some machines have not started. Run this script again.'
    $jobs = foreach ($machine in Get-Machine) { Start-VM -VM $machine -AsJob }
    $jobs | Wait-Job | Receive-Job
    if (Get-Machine | Where-Object State -ne 'Running') { throw 'A virtual machine did not start.' }
    $labState = $null
    Write-Host "Reset the lab to `"$Checkpoint`"."
}
finally {
    # Unlike a catch block, this also runs after Ctrl-C.
    if ($labState) { Write-Warning $labState }
}
