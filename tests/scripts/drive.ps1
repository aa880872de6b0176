# Runs scripts/prove-windows.ps1 with mock cmdlets, of which those in $Broken fail. Then lists in
# left.txt what the script has not undone. `pwsh -File` makes the variables of this file global.
param([string] $Folder, [string] $Broken)

. (Join-Path $PSScriptRoot 'windows.ps1')
. (Join-Path $PSScriptRoot 'package.ps1')
$global:volume = Join-Path (Split-Path $Folder) 'volume'  # stands for the letter of a drive
$null = New-Item -ItemType Directory "${global:volume}:"
$env:ProgramFiles, $env:ProgramData = 'programs', 'data' | ForEach-Object { Join-Path (Split-Path $Folder) $_ }
$null = New-Item -ItemType Directory $env:ProgramFiles, $env:ProgramData
$global:installed = Join-Path $env:ProgramFiles 'pyiscsi-target'
$zip = Join-Path (Split-Path $Folder) 'package.zip'
$archive = [IO.Compression.ZipFile]::Open($zip, 'Create')
$null = $archive.CreateEntry('x' * [Math]::Max(1, [int] $env:LONGEST_PATH))
$archive.Dispose()
Set-Content "$zip.sha256" "$(if (Test-Broken 'the checksum') { 0 } else { (Get-FileHash $zip).Hash.ToLower() })  package.zip"
if (Test-Broken 'a free machine') { $existing = New-Item -ItemType Directory $global:installed }
$options = @{ Zip = $zip; Folder = $Folder; Yes = -not $env:ANSWER; NoCluster = [bool] $env:NO_CLUSTER }
if ($Broken -ne 'Invoke-WebRequest') { $options.DiskSpd = 'diskspd.exe' }
& (Join-Path $PSScriptRoot '../../scripts/prove-windows.ps1') @options
$code = $LASTEXITCODE
if ($existing) { Remove-Item $existing -ErrorAction Stop }  # it must still be there
$secrets = @($global:secrets | Where-Object { Get-ChildItem $Folder -Recurse -File | Select-String -SimpleMatch $_ })
$left = @(
    if ($global:portals) { 'a portal' }
    if ($global:sessions.Count) { 'a session' }
    if ($global:features.Count) { 'a feature' }
    if ($global:claims) { 'Multipath I/O' }
    if ($global:service) { 'the installed service' }
    if (Get-ChildItem $env:ProgramFiles, $env:ProgramData) { 'the files of the service' }
    if ($null -ne $global:policy) { 'a registry value' }
    if ($global:traces | Where-Object { -not $_.HasExited }) { 'a trace' }
    if ("$($global:shadows.ID)" -ne 'of a backup') { 'other shadow copies' }
    if ($global:ioRoute -in 'inline', 'threads') { 'an I/O route' }
    if ($global:cluster) { 'a cluster' }
    if ($global:services.MSiSCSI -ne 'Stopped') { 'a service' }
    if (Get-ChildItem ([IO.Path]::GetTempPath()) -Filter 'proof-*') { 'a folder' }
    if ($secrets) { 'a secret in the results' }
)
$left -join ', ' | Set-Content (Join-Path $Folder 'left.txt')
exit $code
