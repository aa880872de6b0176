# Builds or tears down the storage of a lab. Apart from the import, the script uses only Microsoft's
# cmdlets and parameters. prove-windows.ps1 and the tests run each step in a new session.
param(
    [Parameter(Mandatory)] [ValidateSet('build', 'teardown')] [string] $Step,
    [Parameter(Mandatory)] [string] $Module,
    [Parameter(Mandatory)] [string] $Directory
)

$ErrorActionPreference = 'Stop'
Set-StrictMode -Version Latest
Import-Module $Module

$quorum, $data = 'quorum.vhdx', 'data.vhdx' | ForEach-Object { Join-Path $Directory $_ }
if ($Step -eq 'build') {
    $null = New-IscsiVirtualDisk -Path $quorum -SizeBytes 64MB
    $null = New-IscsiVirtualDisk -Path $data -SizeBytes 1.1GB
    [IO.File]::Open($data, 'Open', 'ReadWrite', 'None').Dispose()  # as Mount-VHD does, to format it
    $target = New-IscsiServerTarget -TargetName lab -InitiatorIds 'IPAddress:127.0.0.1'
    Add-IscsiVirtualDiskTargetMapping -TargetName lab -Path $quorum
    Add-IscsiVirtualDiskTargetMapping -TargetName lab -Path $data
    "$($target.TargetIqn)"
}
else {
    # Scripts remove the mappings first, or let the target take them along.
    Remove-IscsiVirtualDiskTargetMapping -TargetName lab -Path $quorum
    Remove-IscsiServerTarget -TargetName lab
    Remove-IscsiVirtualDisk -Path $quorum
    Remove-IscsiVirtualDisk -Path $data
    Remove-Item -LiteralPath $quorum, $data
}
