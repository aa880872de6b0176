# Runs a step of scripts/windows/two-nodes/node.ps1 with mock cmdlets, and prints the changes to disks.
param([string] $Step, [int] $Number, [int] $Disks, [string] $Report, [string] $Warning)

function Start-Service {}
function Start-Sleep {}
function New-IscsiTargetPortal {}
function Connect-IscsiTarget {}
function Update-HostStorageCache { $global:scans += 1 }
function Get-Disk {
    [pscustomobject] @{ Number = 0; BusType = 'SATA' }
    $visible = [Math]::Min($global:scans, $global:Disks)  # they appear one by one
    for ($disk = 1; $disk -le $visible; $disk++) { [pscustomobject] @{ Number = $disk; BusType = 'iSCSI' } }
}
function Set-Disk { param($Number, $IsOffline, $IsReadOnly) if ($IsOffline) { Write-Host "offline $Number" } }
function Initialize-Disk { param($Number, $PartitionStyle) Write-Host "initialize $Number" }
function New-Partition {}
function Format-Volume {}
function shutdown.exe { Write-Host "shutdown $args" }
function Test-Cluster {
    [CmdletBinding()] param($Node, $Include, $ReportName, [switch] $Force)
    Write-Warning "$global:Warning`nTest Result:`nHadUnselectedTests, ClusterConditionallyApproved"
    New-Item "$ReportName.htm" -Value $global:Report
}

$ErrorActionPreference = 'Stop'
& (Join-Path $PSScriptRoot '../../scripts/windows/two-nodes/node.ps1') $Step $Number
exit $LASTEXITCODE
