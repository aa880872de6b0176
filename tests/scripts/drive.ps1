# Runs scripts/prove-windows.ps1 with mock cmdlets, of which $Broken fails. Then lists in left.txt
# what the script has not undone. `pwsh -File` makes the variables of this file global.
param([string] $Folder, [string] $Broken)

. (Join-Path $PSScriptRoot 'windows.ps1')
$global:volume = Join-Path (Split-Path $Folder) 'volume'  # stands for the letter of a drive
$null = New-Item -ItemType Directory "${global:volume}:"
$env:ProgramFiles, $env:ProgramData = 'programs', 'data' | ForEach-Object { Join-Path (Split-Path $Folder) $_ }
$null = New-Item -ItemType Directory $env:ProgramFiles, $env:ProgramData
$options = @{ Folder = $Folder; Yes = -not $env:ANSWER }
if ($Broken -ne 'Invoke-WebRequest') { $options.DiskSpd = 'diskspd.exe' }
& (Join-Path $PSScriptRoot '../../scripts/prove-windows.ps1') @options
$code = $LASTEXITCODE
$secrets = @($global:secrets | Where-Object { Get-ChildItem $Folder -Recurse -File | Select-String -SimpleMatch $_ })
$left = @(
    if ($global:portals) { 'a portal' }
    if ($global:sessions.Count) { 'a session' }
    if ($global:features.Count) { 'a feature' }
    if ($global:claims) { 'Multipath I/O' }
    if ($global:service) { 'the installed service' }
    if (Get-ChildItem $env:ProgramFiles, $env:ProgramData) { 'the files of the service' }
    if ($null -ne $global:policy) { 'a registry value' }
    if ($global:cluster) { 'a cluster' }
    if ($global:services.MSiSCSI -ne 'Stopped') { 'a service' }
    if (Get-ChildItem ([IO.Path]::GetTempPath()) -Filter 'windows-proof-*') { 'a folder' }
    if ($secrets) { 'a secret in the results' }
)
$left -join ', ' | Set-Content (Join-Path $Folder 'left.txt')
exit $code
