# Mocks of the Windows cmdlets that scripts/prove-windows.ps1 uses.
#
# A disk appears when its target is logged in, has the serial number of the config, and a folder of
# this machine for its volume. The commands in $global:broken fail. The program is also mocked,
# unless $env:PYTHON names a Python that has the real one. package.ps1 has the mocks for the installer.

$global:sessions = @()
$global:claims = $false
$global:disks = @{}
$global:portals = @()
$global:services = @{ MSiSCSI = 'Stopped' }
$global:features = @{}
$global:policy = $null
$global:cluster = $false
$global:mapped = 1GB
$global:secrets = @()
$global:traces = @()
$global:shadows = @([pscustomobject] @{ ID = 'of a backup' })

function Fail-If([string] $Name) {
    if (Test-Broken $Name) { throw "$Name is broken" }
}
function Test-Broken([string] $Name) { $Name -in $global:broken.Split(',') }

# The machine

function Get-CimInstance { Fail-If Get-CimInstance; if ($args[0] -eq 'Win32_ShadowCopy') { return $global:shadows }; if ($args[0] -eq 'Win32_Service') { return $global:service }; @{ Caption = 'Windows of the tests'; BuildNumber = 1; ProductType = if (Test-Broken 'Windows Server') { 1 } else { 3 } } }
function Invoke-CimMethod {
    param($ClassName, $MethodName, $Arguments)
    if (Test-Broken 'shadow storage') { return @{ ReturnValue = 6 } }
    $global:shadows += [pscustomobject] @{ ID = "$([guid]::NewGuid())" }
    @{ ReturnValue = 0; ShadowID = $global:shadows[-1].ID }
}
function Remove-CimInstance {
    param([Parameter(ValueFromPipeline)] $Instance)
    process { $global:shadows = @($global:shadows | Where-Object ID -NE $Instance.ID) }
}
function Get-UICulture { if (Test-Broken 'English') { @{ Name = 'de-DE'; TwoLetterISOLanguageName = 'de' } } else { @{ Name = 'en-GB'; TwoLetterISOLanguageName = 'en' } } }
function Get-StorageSetting { @{ NewDiskPolicy = 'OfflineShared' } }
function Get-Service {
    param($Name, $ErrorAction)
    Fail-If "Get-Service $Name"
    if ($global:services.ContainsKey($Name)) { [pscustomobject] @{ Status = $global:services[$Name]; StartType = 'Manual' } }
}
function Set-Service { param($Name, $StartupType) }
function Start-Service { param($Name) if ($Name -eq 'MSiSCSI') { $global:services[$Name] = 'Running' } else { Start-Installed } }
function Stop-Service { param($Name, [switch] $Force) if ($Name -eq 'MSiSCSI') { $global:services[$Name] = 'Stopped' } else { Stop-Installed } }
function Start-Sleep {
    param($Seconds)
    if ($env:PYTHON) { Microsoft.PowerShell.Utility\Start-Sleep $Seconds }
}
function Invoke-WebRequest { throw 'no network here' }
function Read-Host { param($Prompt) $env:ANSWER }
function New-Object {
    param($TypeName, $ArgumentList)
    if ($TypeName -eq 'byte[]') { return , [byte[]]::new(1MB) }  # small files are enough here
    Microsoft.PowerShell.Utility\New-Object @PSBoundParameters
}
function Get-NetIPAddress {
    param($AddressFamily)
    '127.0.0.1', '169.254.7.7' | ForEach-Object { @{ IPAddress = $_; AddressState = 'Preferred' } }
    if (-not (Test-Broken 'the network')) { @{ IPAddress = '127.0.0.2'; AddressState = 'Preferred' } }
}
function Get-WinEvent { param($FilterHashtable) if ($FilterHashtable.ProviderName -eq 'mpio') { throw 'No events were found' }; @{ TimeCreated = 1; ProviderName = 'iScsiPrt'; Id = 20; Message = if (Test-Broken 'the event') { 'lost' } else { 'misspelled_key' } } }

# The program

function Invoke-RealCommand([string[]] $Words, [string] $Directory) {
    # Return the exit status and the output. One process runs all commands, which is much faster.
    if (-not $global:shell) {
        $start = [Diagnostics.ProcessStartInfo]::new($env:PYTHON, [string[]] ('-P', "$PSScriptRoot/../windows/commands.py"))
        $start.WorkingDirectory, $start.RedirectStandardInput, $start.RedirectStandardOutput = $Directory, $true, $true
        $global:shell = [Diagnostics.Process]::Start($start)  # it exits when its input is closed
    }
    $global:shell.StandardInput.WriteLine((ConvertTo-Json $Words -Compress))
    ConvertFrom-Json $global:shell.StandardOutput.ReadLine()
}

function Start-Trace($Options) {
    if ($env:PYTHON) {
        $Options.FilePath = $env:PYTHON
        $global:traces += Microsoft.PowerShell.Management\Start-Process @Options
        return $global:traces[-1]
    }
    $isJson = '--json' -in $Options.ArgumentList
    $trace = [pscustomobject] @{ Id = -3 - $global:traces.Count; HasExited = -not $isJson -and (Test-Broken 'the trace') }
    $global:traces += $trace
    $global:traceFile = $Options.RedirectStandardOutput
    Set-Content $global:traceFile $(if ($isJson) { '{"kind": "start"}' } elseif ($trace.HasExited) { '' } else { 'trace started' })
    Set-Content $Options.RedirectStandardError 'no server is running'
    $trace
}

function Resume-Session {
    # Reconnect after the server has dropped the connection, and write.
    if ($env:PYTHON) { return Invoke-Node 'reconnect.py' }
    if (Test-Broken 'the reconnect') { return }
    $lba = if (Test-Broken 'the partition table in the cache') { 0 } else { 8 }
    $command = @{ kind = 'command'; address = '127.0.0.1:2'; result = 'GOOD' }
    @(
        @{ kind = 'command'; address = '127.0.0.1:1'; result = 'GOOD'; request = 'WRITE(10)'; details = @{ lba = 8 } }
        @{ kind = 'login'; address = '127.0.0.1:2'; details = @{ isid = '400001370000' } }
        $command + @{ request = 'READ CAPACITY(10)'; details = @{} }
        $command + @{ request = 'READ(10)'; details = @{ lba = $lba } }
        $command + @{ request = 'WRITE(10)'; details = @{ lba = 0 } }
        $command + @{ request = 'READ(16)'; details = @{ lba = 0 } }
    ) | ForEach-Object { ConvertTo-Json $_ -Compress } | Add-Content $global:traceFile
}

function Start-Process {
    param($FilePath, $ArgumentList, $WorkingDirectory, $RedirectStandardOutput, $RedirectStandardError,
        [switch] $NoNewWindow, [switch] $Wait, [switch] $PassThru)
    $words = @($ArgumentList | ForEach-Object { "$_".Trim('"') })
    if ($words[2] -eq 'trace') { return Start-Trace $PSBoundParameters }
    $arguments = $words.Clone()
    $words[0] = [IO.Path]::GetFileNameWithoutExtension($words[0])
    Set-Content $RedirectStandardOutput, $RedirectStandardError ''
    $name = [IO.Path]::GetFileNameWithoutExtension($FilePath)
    $ended = [pscustomobject] @{ ExitCode = 0; Id = 2147483000; Handle = 0; HasExited = $true }
    $commands = "$name $($words[0])", $words[0], "$name $($words[0..1])", "$($words[0..1])"
    if ($command = $commands | Where-Object { Test-Broken $_ }) {
        "first line`n$command is broken`n" | Set-Content $RedirectStandardError
        $ended.ExitCode = 1
        return $ended
    }
    try { $text = Invoke-WindowsOnly $FilePath $words }
    catch {
        $_.Exception.Message | Set-Content $RedirectStandardError
        $ended.ExitCode = 1
        return $ended
    }
    if ($null -ne $text) {
        $text | Set-Content $RedirectStandardOutput
        return $ended
    }
    $real = $null
    if ($env:PYTHON -and $name -ne 'diskspd') {
        if ($name -eq 'pyiscsi-target' -and $Wait) {
            $status, $output = Invoke-RealCommand $arguments $WorkingDirectory
            Set-Content $RedirectStandardOutput $output
            $real = @{ ExitCode = $status }
        }
        else {
            $module = if ($name -eq 'pyiscsi-target') { '-m', 'pyiscsi_target' } else { @() }
            $run = @{ FilePath = $env:PYTHON; ArgumentList = @($module) + $ArgumentList; Wait = $Wait }
            $real = Microsoft.PowerShell.Management\Start-Process @run -PassThru -WorkingDirectory $WorkingDirectory `
                -RedirectStandardOutput $RedirectStandardOutput -RedirectStandardError $RedirectStandardError
        }
        if ($words[1] -eq 'preempt') { Reserve-Witness }
        if ($words[0] -eq 'fault') { Resume-Session }
        # What happens to the simulated volume follows below.
        $isSimulated = $words[0] -eq 'disk' -or $words[1] -eq 'mapped' -or "$($words[0..1])" -eq 'status --config'
        if ($real.ExitCode -or $FilePath.StartsWith($env:ProgramFiles) -or -not $isSimulated) { return $real }
    }
    $text = switch ($words[0]) {
        '-c1G' {
            'load' | Set-Content $words[-1]
            if ($words[-1] -like '*copy.dat' -and (Test-Broken "the load of a copy")) { $ended.ExitCode = 1 }
        }
        { '-Rxml' -in $words } {
            $count = if ($global:ioRoute -eq 'inline') { 1000 } else { 500 }
            '<Results><TimeSpan><TestTimeSeconds>5.00</TestTimeSeconds><Latency>' +
            '<Bucket><Percentile>0</Percentile><TotalMilliseconds>0.100</TotalMilliseconds></Bucket>' +
            '<Bucket><Percentile>100</Percentile><TotalMilliseconds>812.300</TotalMilliseconds></Bucket>' +
            "</Latency><Thread><Target><IOCount>$count</IOCount></Target></Thread></TimeSpan></Results>"
        }
        '--version' { 'pyiscsi-target of the tests' }
        'serve' {
            '{"pid": 2147483000}' | Set-Content (Join-Path $WorkingDirectory 'ready.json')
            if ((Test-Broken 'the watcher') -and $RedirectStandardError -like '*-1.log') {
                'level=error event=internal_error' | Set-Content $RedirectStandardError
            }
        }
        'fault' { Resume-Session }
        'report' { 'bundle' | Set-Content $words[-1] }
        'stop' { Remove-Item (Join-Path $WorkingDirectory 'ready.json') }
        'disk' {
            $global:resized = $words[1] -eq 'resize'
            if ($words[1] -eq 'restore') { Remove-Item (Join-Path "${global:volume}:" 'later.txt') }
            if ("$words" -match 'io_route=(\w+)') { $global:ioRoute = $Matches[1] }
            if ($words[1] -eq 'change-disc') { $global:disc = $words[-1] -replace '\.iso$' }
        }
        'status' {
            if (-not (Test-Broken 'the offload')) { $global:copied += 1MB }
            $disk = @{ name = 'data'; io_route = $global:ioRoute; total = @{ copied_bytes = [int] $global:copied } }
            if (Test-Broken 'a plain file') { $disk.io_route, $disk.io_fallbacks = 'threads', @('it is compressed') }
            ConvertTo-Json @{ disks = @($disk) } -Depth 3
        }
        'initiator' { if ($words[1] -eq 'mapped') { $global:mapped -= 10MB; $global:mapped } else { $words[1] } }
        'reservations' {
            '{"disks": [{"disk": "witness", "type": "Write Exclusive - Registrants Only", "registrations":' +
            ' [{"initiator": "iqn.1991-05.com.microsoft:tests", "key": "0x6d736674", "holder": true}]}]}'
        }
    }
    "$text" | Set-Content $RedirectStandardOutput
    $ended
}

function Stop-Process {
    param($Id, [switch] $Force, $ErrorAction)
    Fail-If Stop-Process
    if ($Id -le -3) { $global:traces[-3 - $Id].HasExited = $true }
    if ($Id -eq -1) {
        if (-not (Test-Broken 'the recovery')) { $global:service.ProcessId = -2 }
        return
    }
    if ($env:PYTHON) { Microsoft.PowerShell.Management\Stop-Process -Id $Id -Force -ErrorAction SilentlyContinue }
}
function Wait-Process {
    param($Id, $Timeout, $ErrorAction)
    if ($env:PYTHON) { Microsoft.PowerShell.Management\Wait-Process -Id $Id -Timeout 60 -ErrorAction SilentlyContinue }
}

# iSCSI

function Get-InitiatorPort {
    param($ConnectionType)
    Fail-If Get-InitiatorPort
    @{ NodeAddress = 'iqn.1991-05.com.microsoft:tests' }
}
function New-IscsiTargetPortal {
    param($TargetPortalAddress, $TargetPortalPortNumber)
    Fail-If New-IscsiTargetPortal
    $global:portals += [pscustomobject] @{
        TargetPortalAddress = $TargetPortalAddress; TargetPortalPortNumber = $TargetPortalPortNumber
    }
    $global:portals[-1]
}
function Get-IscsiTargetPortal { $global:portals; @{ TargetPortalAddress = '192.0.2.1'; TargetPortalPortNumber = 3260 } }
function Remove-IscsiTargetPortal {
    param([Parameter(ValueFromPipeline)] $Portal, [switch] $Confirm)
    process {
        if ($Portal.TargetPortalAddress -eq '192.0.2.1') { throw "This portal was not created by the script" }
        $global:portals = @($global:portals | Where-Object { $_ -ne $Portal })
    }
}
function Get-IscsiTarget { 'proof', 'proof-password' | ForEach-Object { @{ NodeAddress = "iqn.2026-11.org.pyiscsi-target:$_" } } }
function Connect-IscsiTarget {
    param($NodeAddress, $IsPersistent, $AuthenticationType, $ChapUsername, $ChapSecret, $IsMultipathEnabled,
        $TargetPortalAddress, $TargetPortalPortNumber)
    if ($NodeAddress -notmatch ':proof(-password)?$') { return Connect-ModuleTarget $NodeAddress $ChapSecret }
    Fail-If "Connect-IscsiTarget $AuthenticationType".Trim()
    if ($IsMultipathEnabled) { Fail-If 'the second path' }
    $config = Get-ChildItem ([IO.Path]::GetTempPath()) -Filter 'proof-*' | Sort-Object CreationTime |
        Select-Object -Last 1 | ForEach-Object { Get-Content (Join-Path $_.FullName 'proof.toml') -Raw }
    if ($config -notmatch "`"${TargetPortalAddress}:$TargetPortalPortNumber`"") { throw 'Connection Failed.' }
    if ($ChapSecret -eq 'wrong-password' -and -not (Test-Broken 'the password')) { throw 'Authentication Failure.' }
    if ($ChapSecret) { $global:secrets += $ChapSecret }
    if ($AuthenticationType -eq 'MUTUALCHAP' -and -not (Test-Broken 'the password of the target')) {
        $folder = Get-ChildItem ([IO.Path]::GetTempPath()) -Filter 'proof-*' | Select-Object -First 1
        $expected = Get-Content (Join-Path $folder.FullName 'target-secret') -Raw
        if ($global:targetSecret -ne $expected) { throw 'Target authentication failed.' }
    }
    $global:sessions += [pscustomobject] @{
        TargetNodeAddress = $NodeAddress; SessionIdentifier = "session $($global:sessions.Count)"; Multipath = $IsMultipathEnabled
        NumberOfConnections = 1
    }
    $names = if ($NodeAddress -match 'password') { @('locked') } else { 'data', 'witness' }
    foreach ($name in $names) {
        if ($global:disks.ContainsKey($name)) { continue }
        $size = if ($name -eq 'data') { 10GB } else { 1GB }
        $global:disks[$name] = [pscustomobject] @{
            Number = @('', 'data', 'witness', 'locked').IndexOf($name); FriendlyName = 'PYISCSI disk'
            SerialNumber = [regex]::Match($config, "serial = `"($name\w+)`"").Groups[1].Value
            IsOffline = $true; IsReadOnly = $true; PartitionStyle = 'RAW'; Size = $size; ProvisioningType = 'Thin'
        }
    }
    [pscustomobject] @{ IsConnected = $true }
}
function Get-IscsiSession { $global:sessions; @{ TargetNodeAddress = 'iqn.2026-11.example.test:of-somebody-else' } }
function iscsicli($Words) {
    if ($Words.Count -ne 17 -or $Words[0] -ne 'AddConnection') { throw "Wrong arguments: $Words" }
    if (Test-Broken 'the second connection') { return 'Too many connections.' }
    $global:sessions | Where-Object SessionIdentifier -EQ $Words[1] | ForEach-Object { $_.NumberOfConnections += 1 }
}
function Disconnect-IscsiTarget {
    param($NodeAddress, $SessionIdentifier, [switch] $Confirm)
    if ($NodeAddress -match ':proof$') { Fail-If Disconnect-IscsiTarget }
    if (-not $NodeAddress) { throw 'This would close every session' }
    $global:sessions = @($global:sessions | Where-Object {
        $_.TargetNodeAddress -ne $NodeAddress -or ($SessionIdentifier -and $_.SessionIdentifier -ne $SessionIdentifier)
    })
}
function Set-IscsiChapSecret {
    param($ChapSecret)
    Fail-If Set-IscsiChapSecret
    $global:secrets += $ChapSecret
    $global:targetSecret = $ChapSecret
}

# Multipath I/O

function Get-MSDSMAutomaticClaimSettings { @{ SAS = $false; iSCSI = $global:claims } }
function Enable-MSDSMAutomaticClaim { param($BusType, [switch] $Confirm) Fail-If Enable-MSDSMAutomaticClaim; $global:claims = $true }
function Disable-MSDSMAutomaticClaim { param($BusType, [switch] $Confirm) $global:claims = $false }
function mpclaim { 'MPIO Disk0: 2 Paths' }

# Disks and volumes

$system = [pscustomobject] @{ Number = 0; SerialNumber = 'SYSTEM'; IsOffline = $false }

function Get-OwnDisk($Number) {
    if ($Number -eq 0) { throw 'This is the disk of the system' }
    $global:disks.Values | Where-Object Number -EQ $Number
}
function Get-Disk {
    Fail-If Get-Disk
    $system
    $global:disks.Values
    $both = @($global:sessions | Where-Object TargetNodeAddress -Match 'proof$').Count -eq 2
    if ($both -and (Test-Broken 'mpclaim')) { $global:disks.Values }  # each path looks like a disk
}
function Update-HostStorageCache { if ($global:resized) { $global:disks.data.Size = 12GB } }
function Set-Disk {
    param($Number, $IsOffline, $IsReadOnly)
    Fail-If Set-Disk
    $disk = Get-OwnDisk $Number
    if ($null -ne $IsOffline) { $disk.IsOffline = $IsOffline }
    if ($null -ne $IsReadOnly) { $disk.IsReadOnly = $IsReadOnly }
}
function Initialize-Disk {
    param($Number, $PartitionStyle)
    $disk = Get-OwnDisk $Number
    if ($disk.IsOffline -or $disk.IsReadOnly) { throw 'The disk is write protected' }
    $disk.PartitionStyle = $PartitionStyle
}
function Clear-Disk { param($Number, [switch] $RemoveData, [switch] $Confirm) (Get-OwnDisk $Number).PartitionStyle = 'RAW' }
function New-Partition {
    param($DiskNumber, [switch] $UseMaximumSize, [switch] $AssignDriveLetter)
    if (-not $AssignDriveLetter) { Fail-If New-Partition }
    $null = Get-OwnDisk $DiskNumber
    @{ DriveLetter = $global:volume }
}
function Format-Volume {
    param([Parameter(ValueFromPipeline)] $Partition, $FileSystem, [switch] $Confirm)
    process { Fail-If "Format-Volume $FileSystem" }
}
function Get-FileHash {
    param($Path)
    $isData = $Path -match 'data.bin'
    $broken = (Test-Broken 'the data') -and $isData -and $global:hashed
    $global:hashed = $global:hashed -or $isData
    if ($broken) { return @{ Hash = 'other' } }
    Microsoft.PowerShell.Utility\Get-FileHash $Path
}
function Get-Volume {
    param($FileSystemLabel, $ErrorAction)
    if ($FileSystemLabel -ne $global:disc) { return }
    Set-Content "${global:volume}:/LABEL.TXT" $(if (Test-Broken 'the disc') { 'other' } else { $global:disc })
    [pscustomobject] @{ DriveLetter = $global:volume }
}
function Get-PartitionSupportedSize { param($DriveLetter) @{ SizeMax = 12GB } }
function Resize-Partition {
    param($DriveLetter, $Size)
    Fail-If Resize-Partition
    if ($global:disks.data.IsOffline) { throw 'The volume is not there' }
}
function Optimize-Volume { param($DriveLetter, [switch] $ReTrim) Fail-If Optimize-Volume }
function Repair-Volume { param($DriveLetter, [switch] $Scan) 'NoErrorsFound' }
function Write-VolumeCache { param($DriveLetter) }
function Test-VHD { param($Path) -not (Test-Broken 'Test-VHD') }
function Mount-DiskImage {
    param($ImagePath, $Access, [switch] $NoDriveLetter)
    $global:mounted = $true
    $served = Test-Path (Join-Path (Split-Path $ImagePath) 'ready.json')
    if ($served -and -not (Test-Broken 'the lock')) { throw 'The process cannot access the file.' }
}
function Dismount-DiskImage { param($ImagePath) $global:mounted = $false }
function Get-DiskImage { param($ImagePath) @{ Number = 7 } }
function Get-Partition { param($DiskNumber) 1, 2 }

# Clusters

function Get-WindowsFeature {
    param($Name)
    if (Test-Broken 'the restart') { return @{ InstallState = 'InstallPending' } }
    @{ InstallState = if ($global:features[$Name] -or $env:HAS_FEATURES) { 'Installed' } else { 'Available' } }
}
function Install-WindowsFeature {
    param($Name, [switch] $IncludeManagementTools)
    Fail-If Install-WindowsFeature
    $global:features[$Name] = $true
    @{ RestartNeeded = if (Test-Broken 'the update') { 'Yes' } else { 'No' } }
}
function Uninstall-WindowsFeature {
    param($Name, [switch] $IncludeManagementTools)
    $global:features.Remove($Name)
    @{ RestartNeeded = 'Yes' }
}
function Get-ItemProperty {
    param($Path, $Name, $ErrorAction)
    if (-not $Name) { return @{ PreshutdownTimeout = 70000; RequiredPrivileges = @('SeChangeNotifyPrivilege') } }
    if ($null -ne $global:policy) { @{ $Name = $global:policy } }
}
function New-ItemProperty { param($Path, $Name, $Value, $PropertyType, [switch] $Force) Fail-If New-ItemProperty; $global:policy = $Value }
function Set-ItemProperty { param($Path, $Name, $Value) $global:policy = $Value }
function Remove-ItemProperty { param($Path, $Name) $global:policy = $null }
function Test-Cluster {
    [CmdletBinding()] param($Node, $Disk, $Include, $ReportName, [switch] $Force)
    if (Test-Broken 'the validation') { Write-Warning 'Storage - Validate Disk Failover: The test reported failure..' }
    if (-not $Disk.IsOffline) { throw 'The disk is online' }
    @{ Name = 'validation.htm' }
}
function New-Cluster { param($Name, $Node, $AdministrativeAccessPoint, [switch] $NoStorage, [switch] $Force) Fail-If New-Cluster; $global:cluster = $true }
function Remove-Cluster { param([switch] $Force) $global:cluster = $false }
function Get-ClusterAvailableDisk { param($Disk) if ($Disk.SerialNumber -match '^witness') { @{ Name = 'Cluster Disk 1' } } }
function Add-ClusterDisk { param([Parameter(ValueFromPipeline)] $Disk) process { $Disk } }
function Set-ClusterQuorum {
    param($DiskWitness)
    Fail-If Set-ClusterQuorum
    Reserve-Witness
}
function Invoke-Node([string] $Script) {
    # Run a script that does to the real server what Windows would.
    $ready = Get-ChildItem ([IO.Path]::GetTempPath()) -Filter 'proof-*' |
        ForEach-Object { Get-Content (Join-Path $_.FullName 'ready.json') -Raw } | ConvertFrom-Json
    & $env:PYTHON (Join-Path $PSScriptRoot $Script) $ready.portals[0]
}
function Reserve-Witness { if ($env:PYTHON) { Invoke-Node 'reserve.py' } }
function Get-ClusterResource { param($Name) @{ State = if (Test-Broken 'the witness') { 'Failed' } else { 'Online' } } }
function Get-ClusterLog { param($Destination, [switch] $UseLocalTime) Fail-If Get-ClusterLog; 'log' | Set-Content (Join-Path $Destination 'Cluster.log') }
