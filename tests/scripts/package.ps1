# Mocks of the package's installer and of the parts of Windows that it changes. See windows.ps1.
#
# With $env:PYTHON, the service is a real server, and the PowerShell module is the real one.

$global:service = $null
$global:server = $null
$global:rules = @{}
$global:machinePath = '%SystemRoot%'
$global:mounted = $false
$library = 'python/Lib/site-packages/pyiscsi_target'

function Get-ServiceConfig { Join-Path $env:ProgramData 'pyiscsi-target-proof/config.toml' }

function Expand-Archive {
    param($Path, $DestinationPath)
    $null = New-Item -ItemType Directory $DestinationPath
    if ($Path -notmatch 'package.zip$') {  # the support bundle
        foreach ($name in 'log.txt', 'event-log.txt') { Set-Content "$DestinationPath/$name" 'misspelled_key' }
        return
    }
    $files = '_version.py', '__pycache__/_version.3.pyc', 'cli/service/server.py', 'cli/service/__pycache__/server.3.pyc'
    $null = $files | ForEach-Object { New-Item "$DestinationPath/top/$library/$_" -Value "'1.0'" -Force }
    if ($env:PYTHON) {
        $null = New-Item -ItemType SymbolicLink "$DestinationPath/top/pyiscsi-target.exe" -Value (Join-Path (Split-Path $env:PYTHON) 'pyiscsi-target')
    }
}

function Invoke-WindowsOnly([string] $Program, [string[]] $Words) {
    # Return the output of a command that is simulated even with the real program, or else $null.
    $isInstalled = $Program.StartsWith($global:installed)
    if ($Program -eq 'icacls.exe') { return '' }
    if ($Program -eq 'powershell.exe') { if (Test-Broken 'the autoload') { return 'IscsiTarget' } else { return 'PyIscsiTarget' } }
    switch -Regex ("$Words") {
        'lab.ps1 ' { return Invoke-LabScript $Program $Words }
        '^install' { return Install-Package (Split-Path $Program) $Words }
        '^uninstall' { return Uninstall-Package }
        '^-c ' { Fail-If 'the web UI'; return '' }
        '^status --json' { return @{ server = @{ version = $global:version }; problem = if (-not (Test-Broken 'the remedy')) { 'service install' } } | ConvertTo-Json }
        '^backup \S+:/ ' { Fail-If 'the root' }
        '^disk snapshot busy' { Fail-If 'the snapshot' }
        '^disk attach \S+mounted.vhdx' { if ($global:mounted -and -not (Test-Broken 'the mount')) { throw 'in use' } }
        '^disk attach \S+root.vhdx|^schedule add root' { if (Test-Broken 'the whole drive') { return 'will be allowed' }; throw 'use a dedicated directory' }
        '^check \S+firewall.toml' { return '' }
        '^restore' { Fail-If 'the restore' }
    }
    if ($env:PYTHON -or -not $isInstalled) { return }
    if ($Words[0] -eq 'backup') { $null = New-Item -ItemType Directory (Join-Path $Words[1] '2026') -Force }
    if ($Words[1] -eq 'run') { Remove-Item (Join-Path (Split-Path (Get-ServiceConfig)) 'backups/2026') }
    if ($Words[1] -eq 'attach') { $null = New-Item $Words[2] -Force }
    if ($Words[0] -eq 'powershell') { Join-Path $PSScriptRoot 'PyIscsiTarget.psm1' } else { '' }
}

function Invoke-LabScript([string] $Program, [string[]] $Words) {
    Fail-If 'the lab'
    if (-not $env:PYTHON) { return 'is reserved' }
    Push-Location (Split-Path (Get-ServiceConfig))
    try { $output = & $Program '-NoProfile' @($Words | Select-Object -Skip 1) 2>&1 | Out-String }
    finally { Pop-Location }
    if ($LASTEXITCODE) { throw $output }
    $output
}

function Install-Package([string] $Package, [string[]] $Words) {
    if ($Words -contains '--dry-run') {
        # The real command checks its options before it finds that this is not Windows.
        if ($env:PYTHON -and (Invoke-RealCommand $Words)[1] -notmatch 'systemd') { throw 'Invalid options' }
        return ''
    }
    $version = (Get-Content "$Package/$library/_version.py").Split("'")[1]
    $cannotStart = (Get-Content "$Package/$library/cli/service/server.py") -match 'return 1'
    if ($cannotStart -and -not (Test-Broken 'the rollback')) { throw 'The new version did not start' }
    if (-not $global:service) {
        $portal = $Words[$Words.IndexOf('--portal') + 1]
        $null = New-Item (Get-ServiceConfig) -Force -Value "[server]`nportals = ['$portal']`nweb = false`n"
        $account = if (Test-Broken 'the account') { 'LocalSystem' } else { 'NT SERVICE\pyiscsi-target-proof' }
        $global:service = @{ StartName = $account; StartMode = 'Auto'; State = 'Running'; ProcessId = -1 }
        $profiles = if (Test-Broken 'the profiles') { 'Any' } else { 'Domain, Private' }
        $allow = @{ Enabled = $true; Direction = 'Inbound'; Action = 'Allow'; Port = $portal.Split(':')[1] }
        $global:rules = @{
            'pyiscsi-target-proof-iSCSI-In'        = $allow + @{ Profile = $profiles; From = 'Any'; Type = 'Any' }
            'pyiscsi-target-proof-iSCSI-Public-In' = $allow + @{ Profile = 'Public'; From = 'LocalSubnet'; Type = 'Wired' }
        }
        if (-not (Test-Broken 'the PATH')) { $global:machinePath += ";$global:installed" }
        Start-Installed
    }
    elseif (-not (Test-Broken 'the upgrade')) { Remove-Item "$global:installed/versions" -Recurse }
    $null = New-Item "$global:installed/versions/$version/README.txt" -Force
    $global:version = $version
    @{ version = $version; setup_link = 'https://127.0.0.1:1/#setup=secret-token' } | ConvertTo-Json
    $global:secrets += 'secret-token'
}

function Uninstall-Package {
    Stop-Installed
    Remove-Item $global:installed -Recurse
    if (Test-Broken 'the removal') { Remove-Item (Get-ServiceConfig) }
    $global:service, $global:rules, $global:machinePath = $null, @{}, '%SystemRoot%'
    ''
}

function Start-Installed {
    if ((Get-Content (Get-ServiceConfig)) -match 'misspelled_key') { throw 'The service did not start' }
    if (Test-Broken 'the watcher') { 'level=error event=internal_error' | Set-Content ((Get-ServiceConfig) -replace 'toml$', 'log') }
    if (-not $env:PYTHON) { return }
    $ready = Join-Path (Split-Path $env:ProgramData) 'service.json'
    $run = @{ ArgumentList = '-m', 'pyiscsi_target', 'serve', (Get-ServiceConfig), '--ready-file', $ready; RedirectStandardError = "$ready.log" }
    $global:server = Microsoft.PowerShell.Management\Start-Process $env:PYTHON @run -PassThru
    while (-not (Test-Path $ready) -and -not $global:server.HasExited) { [Threading.Thread]::Sleep(100) }
}

function Stop-Installed {
    if (-not $global:server -or $global:server.HasExited) { return }
    /bin/sh -c "kill $($global:server.Id)"
    $global:server.WaitForExit()
}

function Connect-ModuleTarget([string] $Iqn, [string] $Secret) {
    $stored = if ($env:PYTHON) { Get-ChildItem (Split-Path (Get-ServiceConfig)) -File | Where-Object Length -LT 20 | Get-Content } else { $global:moduleSecret }
    if ($Secret -cnotin $stored) { throw 'Authentication Failure.' }
    $global:secrets += $Secret
    $global:sessions += [pscustomobject] @{ TargetNodeAddress = $Iqn }
}

function Get-NetFirewallRule { param($DisplayName, $ErrorAction) $global:rules.Keys -like $DisplayName | ForEach-Object { $global:rules[$_] } }
function Get-NetFirewallAddressFilter { process { @{ RemoteAddress = $_.From } } }
function Get-NetFirewallInterfaceTypeFilter { process { @{ InterfaceType = $_.Type } } }
function Get-NetFirewallProfile { param($PolicyStore) @{ Enabled = $true; DefaultInboundAction = 'Block' } }
function Get-NetFirewallPortFilter { process { @{ Protocol = 'TCP'; LocalPort = $_.Port } } }

function Select-String {
    if ($args[0] -eq 'Windows Firewall blocks') {
        $config = Get-Content (Join-Path (Split-Path $args[1]) 'firewall.toml') -Raw
        return -not (Test-Broken 'the warning') -and $config -notmatch ":$($global:rules['pyiscsi-target-proof-iSCSI-In'].Port)'"
    }
    $input | Microsoft.PowerShell.Utility\Select-String @args
}

function Get-Acl {
    param($Path)
    $isDenied = ($Path -match 'images$' -and (Test-Broken 'the grant')) -or ($Path -match 'backups' -and (Test-Broken "the backup's ACL"))
    $isDenied = $isDenied -or ($Path -match 'unrelated$' -and -not (Test-Broken "the root's ACL"))
    $isOpen = $Path -match 'proof$' -and (Test-Broken 'the ACL')
    $trustees = @('SY', 'BA'; if (-not $isDenied) { 'S-1-5-80-1-2' }; if ($isOpen) { 'BU' })
    $flags = if (Test-Broken "the config's ACL") { 'AI' } else { 'PAI' }
    @{ Sddl = "O:BAG:SYD:$flags(D;;FA;;;BG)" + -join ($trustees | ForEach-Object { "(A;OICI;FA;;;$_)" }) }
}

function Get-Item {
    switch -Regex ("$args") {
        'thin.img' { return @{ Attributes = if (Test-Broken 'the holes') { 'Archive' } else { 'Archive, SparseFile' } } }
        '-Stream' { return @{ Stream = ':$DATA' } }
        '^HKLM' {
            $key = [pscustomobject] @{}
            $key | Add-Member ScriptMethod GetValueKind { 'ExpandString' }
            return $key | Add-Member ScriptMethod GetValue { $global:machinePath } -PassThru
        }
    }
    Microsoft.PowerShell.Management\Get-Item @args
}

function New-Item { if ($args -notcontains 'Junction') { Microsoft.PowerShell.Management\New-Item @args } }

function Set-Content {
    if ($args -notcontains '-Stream') {  # only NTFS has streams
        if ($MyInvocation.ExpectingInput) { $input | Microsoft.PowerShell.Management\Set-Content @args }
        else { Microsoft.PowerShell.Management\Set-Content @args }
    }
}
