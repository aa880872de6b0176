# The cmdlets for disks and their LUNs.

function New-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Creates a disk that is not mapped to a target.
    .DESCRIPTION
    The disk is dynamic unless -UseFixed or -ParentPath is specified. An existing file is never overwritten.
    The server keeps the file closed until the disk is mapped, so you can mount it to format it.
    .EXAMPLE
    New-IscsiVirtualDisk -Path D:\Disks\data.vhdx -SizeBytes 100GB
    #>
    [CmdletBinding(DefaultParameterSetName = 'Dynamic')]
    [OutputType('PyIscsiTarget.VirtualDisk')]
    param(
        # The file to create, or ramdisk:NAME for a disk that loses its data when the server stops.
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [Alias('DevicePath')] [string] $Path,
        # The size of the disk, which is rounded up to whole sectors. By default, a differencing disk has the size of its parent.
        [Parameter(ParameterSetName = 'Dynamic', Mandatory, Position = 1, ValueFromPipelineByPropertyName)]
        [Parameter(ParameterSetName = 'Fixed', Mandatory, Position = 1, ValueFromPipelineByPropertyName)]
        [Parameter(ParameterSetName = 'Differencing', Position = 1, ValueFromPipelineByPropertyName)]
        [Alias('Size')] [uint64] $SizeBytes,
        # Creates a differencing disk with this parent. A parent that is a writable disk must not be mapped, and becomes read-only.
        [Parameter(ParameterSetName = 'Differencing', Mandatory, ValueFromPipelineByPropertyName)] [string] $ParentPath,
        # Allocates all of the disk's space.
        [Parameter(ParameterSetName = 'Fixed', Mandatory)] [Alias('Fixed')] [switch] $UseFixed,
        # Has no effect, because a new disk always reads as zeros.
        [Parameter(ParameterSetName = 'Fixed')] [switch] $DoNotClearData,
        # The logical sector size: 512 or 4096.
        [Parameter(ParameterSetName = 'Dynamic')] [Parameter(ParameterSetName = 'Fixed')] [uint32] $LogicalSectorSizeBytes,
        # The physical sector size: 512 or 4096.
        [uint32] $PhysicalSectorSizeBytes,
        # The unit in which the file grows.
        [uint32] $BlockSizeBytes,
        # A note for administrators.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $Description,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        if ($Path -match '^ramdisk:(.+)') {
            $location, $options = 'ram:', @{ 'no-target' = $true; name = $Matches[1] }
        }
        else {
            $location, $options = ([FilePath] $Path), @{ 'no-target' = $true; 'close-when-unmapped' = $true; create = $true }
        }
        if ($SizeBytes) { $options.size = Format-Size $SizeBytes }
        if ($ParentPath) { $options.parent = [FilePath] $ParentPath }
        if ($UseFixed) { $options.kind = 'fixed' }
        if ($LogicalSectorSizeBytes) { $options['sector-size'] = $LogicalSectorSizeBytes }
        if ($PhysicalSectorSizeBytes) { $options['physical-sector-size'] = $PhysicalSectorSizeBytes }
        if ($BlockSizeBytes) { $options['block-size'] = $BlockSizeBytes }
        if ($Description) { $options.description = $Description }
        $result = Invoke-Cli $PSCmdlet 'disk attach' $location $options
        if ($result) { ConvertTo-Disk $result.disk_info }
    }
}

function Import-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Adds an existing image file as a disk that is not mapped to a target.
    .DESCRIPTION
    A file that this server has served before keeps its serial number and WWN. To keep those of another
    server, use `pyiscsi-target disk attach --no-target` with --serial and --naa instead.
    .EXAMPLE
    Import-IscsiVirtualDisk -Path D:\Disks\data.vhdx
    #>
    [CmdletBinding()]
    [OutputType('PyIscsiTarget.VirtualDisk')]
    param(
        # The VHDX, VHD or raw file.
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [Alias('DevicePath')] [string] $Path,
        # A note for administrators.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $Description,
        # The parent of a differencing image. It is required if the parent is in another directory.
        [string] $ParentPath,
        # Returns the disk.
        [switch] $PassThru,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $options = @{ 'no-target' = $true; 'close-when-unmapped' = $true }
        if ($ParentPath) { $options.parent = [FilePath] $ParentPath }
        if ($Description) { $options.description = $Description }
        $result = Invoke-Cli $PSCmdlet 'disk attach' ([FilePath] $Path) $options
        if ($result -and $PassThru) { ConvertTo-Disk $result.disk_info }
    }
}

function Get-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Gets disks with their sizes, serial numbers and snapshots.
    .DESCRIPTION
    Without parameters, all disks are returned. It is an error if the specified disk or target does not exist.
    .EXAMPLE
    Get-IscsiVirtualDisk -TargetName sql | Format-Table Path, Size, SerialNumber
    #>
    [CmdletBinding(DefaultParameterSetName = 'Device')]
    [OutputType('PyIscsiTarget.VirtualDisk')]
    param(
        # Gets the disk with this file.
        [Parameter(ParameterSetName = 'Device', Position = 0, ValueFromPipelineByPropertyName)]
        [ValidateNotNullOrEmpty()] [Alias('DevicePath')] [string] $Path,
        # Gets the disks that are mapped to this target.
        [Parameter(ParameterSetName = 'Target', ValueFromPipelineByPropertyName)]
        [ValidateNotNullOrEmpty()] [string] $TargetName,
        # Gets the disks that this initiator can access.
        [Parameter(ParameterSetName = 'Initiator', ValueFromPipelineByPropertyName)]
        [ValidateNotNullOrEmpty()] [string] $InitiatorId,
        # Not supported.
        [string] $ClusterGroupName,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $list = Invoke-Cli $PSCmdlet 'disk list' -Options (Get-ListFilter $TargetName $Path $InitiatorId)
        if (-not $list) { return }
        foreach ($info in $list.disks) {
            if ($info.problem) { Write-Stream $PSCmdlet Warning "Disk `"$($info.path)`": $($info.problem)" }
            ConvertTo-Disk $info
        }
    }
}

function Set-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Changes a disk's description.
    .DESCRIPTION
    A disk cannot be disabled. Use Remove-IscsiVirtualDiskTargetMapping instead.
    .EXAMPLE
    Set-IscsiVirtualDisk -Path D:\Disks\data.vhdx -Description 'SQL Server data'
    #>
    [CmdletBinding(DefaultParameterSetName = 'DevicePath')]
    [OutputType('PyIscsiTarget.VirtualDisk')]
    param(
        # The disk's file.
        [Parameter(ParameterSetName = 'DevicePath', Mandatory, Position = 0, ValueFromPipelineByPropertyName)]
        [Alias('DevicePath')] [string] $Path,
        # A disk from Get-IscsiVirtualDisk.
        [Parameter(ParameterSetName = 'InputObject', Mandatory)] [PSTypeName('PyIscsiTarget.VirtualDisk')] $InputObject,
        # A note for administrators.
        [Parameter(ValueFromPipelineByPropertyName)] [object] $Description,
        # Must be $true.
        [Parameter(ValueFromPipelineByPropertyName)] [bool] $Enable = $true,
        # Returns the disk.
        [switch] $PassThru,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        if (-not $Enable) {
            Write-Failure $PSCmdlet unsupported ('A disk cannot be disabled. To take it away from its initiators, use ' +
                'Remove-IscsiVirtualDiskTargetMapping or Set-IscsiServerTarget -Enable $false.')
            return
        }
        $disk = Get-DiskArgument $Path $InputObject
        if ($null -eq $Description) {  # a [string] parameter could not tell this from ''
            $found = Find-Disk $PSCmdlet @{ disk = $disk }
            if ($found -and $PassThru) { ConvertTo-Disk $found.Info }
            return
        }
        $result = Invoke-Cli $PSCmdlet 'disk describe' @($disk, "$Description")
        if ($result -and $PassThru) { ConvertTo-Disk $result.disk_info }
    }
}

function Resize-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Changes the size of a disk while it stays online.
    .DESCRIPTION
    After you expand a disk, rescan it on each initiator and extend its volume. A disk can shrink only
    if it has no data beyond the new size.
    .EXAMPLE
    Resize-IscsiVirtualDisk -Path D:\Disks\data.vhdx -SizeBytes 200GB
    #>
    [CmdletBinding(DefaultParameterSetName = 'Path')]
    [Alias('Expand-IscsiVirtualDisk')]
    [OutputType('PyIscsiTarget.VirtualDisk')]
    param(
        # The disk's file.
        [Parameter(ParameterSetName = 'Path', Mandatory, Position = 0, ValueFromPipelineByPropertyName)]
        [Alias('DevicePath')] [string] $Path,
        # A disk from Get-IscsiVirtualDisk.
        [Parameter(ParameterSetName = 'InputObject', Mandatory)] [PSTypeName('PyIscsiTarget.VirtualDisk')] $InputObject,
        # The new size, which is rounded up to whole sectors.
        [Parameter(Mandatory, Position = 1)] [Alias('Size')] [uint64] $SizeBytes,
        # Returns the disk.
        [switch] $PassThru,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $disk = Find-Disk $PSCmdlet @{ disk = Get-DiskArgument $Path $InputObject }
        if (-not $disk) { return }
        $result = Invoke-Cli $PSCmdlet 'disk resize' @($disk.Name, (Format-Size $SizeBytes)) @{ config = $disk.Config }
        if ($result -and $PassThru) { ConvertTo-Disk $result.disk_info }
    }
}

function Remove-IscsiVirtualDisk {
    <#
    .SYNOPSIS
    Removes a disk from the server and keeps its file.
    .DESCRIPTION
    The disk is also unmapped from its targets. Import-IscsiVirtualDisk adds it again.
    .EXAMPLE
    Remove-IscsiVirtualDisk -Path D:\Disks\data.vhdx
    #>
    [CmdletBinding(DefaultParameterSetName = 'DevicePath')]
    param(
        # The disk's file.
        [Parameter(ParameterSetName = 'DevicePath', Mandatory, Position = 0, ValueFromPipelineByPropertyName)]
        [Alias('DevicePath')] [string] $Path,
        # A disk from Get-IscsiVirtualDisk.
        [Parameter(ParameterSetName = 'InputObject', Mandatory)] [PSTypeName('PyIscsiTarget.VirtualDisk')] $InputObject,
        # Removes the disk even if initiators are connected.
        [switch] $Force,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $null = Invoke-Cli $PSCmdlet 'disk detach' (Get-DiskArgument $Path $InputObject) (Get-RemovalOption $Force)
    }
}

function Add-IscsiVirtualDiskTargetMapping {
    <#
    .SYNOPSIS
    Maps a disk to a target.
    .DESCRIPTION
    Every initiator that the target allows can then access the disk.
    .EXAMPLE
    Add-IscsiVirtualDiskTargetMapping -TargetName sql -Path D:\Disks\data.vhdx -Lun 1
    #>
    [CmdletBinding()]
    param(
        # The name of the target.
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [string] $TargetName,
        # The disk's file.
        [Parameter(Mandatory, Position = 1, ValueFromPipelineByPropertyName)] [Alias('DevicePath')] [string] $Path,
        # The disk's LUN on this target. The default is its previous LUN, or else the lowest free one.
        [int] $Lun,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $options = @{ target = "name=$TargetName"; lun = $PSBoundParameters['Lun'] }
        $null = Invoke-Cli $PSCmdlet 'disk map' (Get-DiskArgument $Path) $options
    }
}

function Remove-IscsiVirtualDiskTargetMapping {
    <#
    .SYNOPSIS
    Unmaps a disk from a target.
    .DESCRIPTION
    The disk remains on the server, and keeps its other mappings.
    .EXAMPLE
    Remove-IscsiVirtualDiskTargetMapping -TargetName sql -Path D:\Disks\data.vhdx
    #>
    [CmdletBinding()]
    param(
        # The name of the target.
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [string] $TargetName,
        # The disk's file.
        [Parameter(Mandatory, Position = 1, ValueFromPipelineByPropertyName)] [Alias('DevicePath')] [string] $Path,
        # Unmaps the disk even if initiators are connected.
        [switch] $Force,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $null = Invoke-Cli $PSCmdlet 'disk unmap' (Get-DiskArgument $Path) ((Get-RemovalOption $Force) + @{ target = "name=$TargetName" })
    }
}

function Get-DiskArgument([string] $Path, $InputObject) {
    <# Returns how the command refers to an existing disk. This is the reverse of Format-DiskPath. #>
    if ($InputObject) { $Path = $InputObject.Path }
    if ($Path -match '^ramdisk:(.+)') { $Matches[1] } elseif ($Path -match '^rbd:') { $Path } else { [FilePath] $Path }
}

function Format-Size([uint64] $Bytes) {
    <# The command rounds only a size that has a unit. A tiny one gets none, so that it is reported as an error. #>
    if ($Bytes -ge 1MB -and $Bytes % 4KB) { "$Bytes B" } else { "$Bytes" }
}

function Get-RemovalOption([bool] $Force) {
    <# A teardown script runs after its nodes were deleted, so they cannot release their reservations. #>
    @{ force = $Force; 'ignore-reservations' = $true }
}

function Find-Disk($Cmdlet, [hashtable] $Filter) {
    <#
    Returns the one disk that a filter of `disk list` selects, and its config.

    Without a config, the commands that also accept image files would change a file that is not a disk.
    #>
    $list = Invoke-Cli $Cmdlet 'disk list' -Options $Filter
    if ($list) { @{ Name = Get-Text $list.disks[0].name; Info = $list.disks[0]; Config = $list.config } }
}
