# The objects that the cmdlets return. Their properties have Microsoft's names.

class IscsiCmdException : Exception {
    IscsiCmdException([string] $Message) : base($Message) {}
}

class InitiatorId {
    [string] $Method
    [string] $Value

    InitiatorId([string] $Text) { $this.Method, $this.Value = $Text -split ':', 2 }

    [string] ToString() { return "$($this.Method):$($this.Value)" }

    [bool] Equals([object] $Other) { return $this.ToString() -eq "$Other" }

    [int] GetHashCode() { return $this.ToString().ToLowerInvariant().GetHashCode() }
}

class LunMapping {
    [string] $TargetName
    [string] $Path
    [int] $Lun

    [string] ToString() { return "TargetName:$($this.TargetName);VHD:`"$($this.Path)`";LUN:$($this.Lun)" }
}

class Session {
    [string] $InitiatorIqn
    [string] $InitiatorAddress
    [string] $Isid

    [string] ToString() { return $this.InitiatorIqn }
}

class Portal {
    [Net.IPEndPoint] $IPEndpoint
    [bool] $Enabled

    [string] ToString() { return "$(if ($this.Enabled) { '+' } else { '-' })$($this.IPEndpoint)" }
}

$script:HostName = [Net.Dns]::GetHostName()

function ConvertTo-Target($Info) {
    $name = Get-Text $Info.display_name
    $sessions = @(foreach ($one in $Info.connections) {
            [Session] @{ InitiatorIqn = $one.initiator; InitiatorAddress = $one.address; Isid = $one.isid }
        })
    $mappings = @(foreach ($one in $Info.luns) {
            [LunMapping] @{ TargetName = $name; Path = Format-DiskPath $one.path $one.disk; Lun = $one.lun }
        })
    [pscustomobject] @{
        PSTypeName                  = 'PyIscsiTarget.ServerTarget'
        ChapUserName                = @($Info.chap_users | ForEach-Object { Get-Text $_ }) -join ', '
        ClusterGroupName            = ''
        ComputerName                = $HostName
        Description                 = Get-Text $Info.description
        EnableChap                  = @($Info.chap_users).Count -gt 0
        EnableReverseChap           = [bool] $Info.mutual_chap
        EnforceIdleTimeoutDetection = $true
        FirstBurstLength            = [int] $Info.limits.first_burst_length
        InitiatorIds                = @(foreach ($one in $Info.initiators) { [InitiatorId]::new($one.id) })
        LunMappings                 = $mappings
        MaxBurstLength              = [int] $Info.limits.max_burst_length
        MaxReceiveDataSegmentLength = [int] $Info.limits.max_recv_data_segment_length
        ReverseChapUserName         = Get-Text $Info.mutual_chap_user
        Sessions                    = $sessions
        Status                      = if (-not $Info.enabled) { 'Disabled' } elseif ($sessions) { 'Connected' } else { 'NotConnected' }
        TargetIqn                   = $Info.name
        TargetName                  = $name
    }
}

function ConvertTo-Disk($Info) {
    # There is no OriginalPath, because an empty one would hide Path from the snapshot cmdlets in a pipeline.
    [pscustomobject] @{
        PSTypeName       = 'PyIscsiTarget.VirtualDisk'
        ClusterGroupName = ''
        ComputerName     = $HostName
        Description      = Get-Text $Info.description
        DiskType         = if ($Info.parent) { 'Differencing' } elseif ($Info.provisioning -eq 'fixed') { 'Fixed' } else { 'Dynamic' }
        ParentPath       = Format-DiskPath $Info.parent
        Path             = Format-DiskPath $Info.path $Info.name
        SerialNumber     = Get-Text $Info.serial
        Size             = [uint64] $Info.size_bytes
        SnapshotIds      = @(foreach ($one in $Info.snapshots) { Format-SnapshotId $one })
        Status           = if ($Info.problem) { 'Error' } elseif ($Info.connected) { 'Connected' } else { 'NotConnected' }
    }
}

function ConvertTo-Snapshot($Disk, $Info) {
    [pscustomobject] @{
        PSTypeName       = 'PyIscsiTarget.Snapshot'
        ClusterGroupName = ''
        ComputerName     = $HostName
        Description      = Get-Text $Info.description
        Name             = Get-Text $Info.name
        OriginalPath     = Format-DiskPath $Disk.path
        SnapshotId       = Format-SnapshotId $Info
        TimeStamp        = [datetime]::Parse((Get-Text $Info.taken), [cultureinfo]::InvariantCulture)
    }
}

function Format-DiskPath([string] $Path, [string] $Name) {
    if ($Path -eq 'ram:') { return "ramdisk:$(Get-Text $Name)" }
    # Scripts compare paths as text.
    if ($Path -match '[\\/]\.\.[\\/]') { [IO.Path]::GetFullPath($Path) } else { $Path }
}

function Format-SnapshotId($Info) {
    ([guid] $Info.id).ToString('B').ToUpperInvariant()
}

function ConvertTo-Setting($List) {
    # Wildcards are left out, because scripts pass each entry to Set-IscsiTargetServerSetting.
    $portals = @(foreach ($one in $List.portals | Where-Object { -not $_.wildcard }) {
            [Portal] @{ IPEndpoint = [Net.IPEndPoint]::new([ipaddress] $one.address, [int] $one.port); Enabled = $one.enabled }
        })
    [pscustomobject] @{ PSTypeName = 'PyIscsiTarget.ServerSetting'; ComputerName = $HostName; Portals = $portals }
}
