# The cmdlets of Microsoft's IscsiTarget module, implemented with the pyiscsi-target command.
#
# The module translates parameters into options and JSON into objects. All rules are in the command,
# and each cmdlet makes at most one change with it, so a cmdlet is never left half done.
#
# Windows PowerShell 5.1 and PowerShell 7 run the same code. Use only the syntax of 5.1 and the API of
# .NET Framework 4.5, and keep the files ASCII, because 5.1 reads them in the ANSI code page.

Set-StrictMode -Version 3.0

foreach ($file in 'Objects', 'Program', 'Invoke', 'Targets', 'Disks', 'Snapshots', 'Unsupported') {
    . (Join-Path $PSScriptRoot "$file.ps1")
}

$script:Program = Find-Program $PSScriptRoot

# Starting the program takes a second, and it has no warnings unless Microsoft's role is installed.
if (Test-Path 'HKLM:\SYSTEM\CurrentControlSet\Services\WinTarget') {
    $run = Invoke-Program (@($Program) + 'powershell' + '--json') (Get-Location -PSProvider FileSystem).ProviderPath
    if ($run.ExitCode -eq 0) { $run.Json.warnings | Write-Warning }
}

# Scripts refer to these types by Microsoft's names, for example in a catch clause.
$script:Accelerators = [psobject].Assembly.GetType('System.Management.Automation.TypeAccelerators')
$script:MicrosoftTypes = @{
    'Microsoft.Iscsi.Target.Commands.IscsiCmdException' = [IscsiCmdException]
    'Microsoft.Iscsi.Target.Commands.InitiatorId'       = [InitiatorId]
}
foreach ($name in $MicrosoftTypes.Keys) {
    $null = $Accelerators::Remove($name)
    $Accelerators::Add($name, $MicrosoftTypes[$name])
}

# A script's own `Import-Module IscsiTarget` must neither fail nor bring back Microsoft's cmdlets.
$script:SearchPathEntry = (Join-Path $PSScriptRoot 'Compatibility') + [IO.Path]::PathSeparator
$env:PSModulePath = $SearchPathEntry + "$env:PSModulePath".Replace($SearchPathEntry, '')

$ExecutionContext.SessionState.Module.OnRemove = {
    $env:PSModulePath = "$env:PSModulePath".Replace($SearchPathEntry, '')
    foreach ($name in $MicrosoftTypes.Keys) { $null = $Accelerators::Remove($name) }
}

Export-ModuleMember -Function '*-Iscsi*' -Alias 'Expand-IscsiVirtualDisk'
