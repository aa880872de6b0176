# The cmdlets for targets and the server's portals.

function New-IscsiServerTarget {
    <#
    .SYNOPSIS
    Creates a target without disks.
    .DESCRIPTION
    The target's IQN is iqn.1991-05.com.microsoft:COMPUTER-NAME-target, as on Microsoft's server.
    Only the initiators in -InitiatorIds can log in.
    .EXAMPLE
    New-IscsiServerTarget -TargetName sql -InitiatorIds 'DNSName:node1.lab.test', 'IPAddress:192.0.2.12'
    #>
    [CmdletBinding()]
    [OutputType('PyIscsiTarget.ServerTarget')]
    param(
        # The name of the target. Case is ignored.
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [string] $TargetName,
        # The initiators to allow: IQN:name, IQN:*, IPAddress:address, IPv6Address:address or DNSName:name.
        # A DNS name is not resolved. It stands for the default IQN of the Windows computer with that name.
        [Parameter(ValueFromPipelineByPropertyName)] [string[]] $InitiatorIds,
        # Not supported.
        [string] $ClusterGroupName,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $result = Invoke-Cli $PSCmdlet 'target add' $TargetName @{ allow = $InitiatorIds; 'microsoft-iqn' = $true }
        if ($result) { ConvertTo-Target $result.target_info }
    }
}

function Get-IscsiServerTarget {
    <#
    .SYNOPSIS
    Gets targets with their initiators, LUNs and sessions.
    .DESCRIPTION
    Without parameters, all targets are returned. It is an error if the specified target or disk does not exist.
    .EXAMPLE
    (Get-IscsiServerTarget -TargetName sql).LunMappings
    #>
    [CmdletBinding(DefaultParameterSetName = 'Target')]
    [OutputType('PyIscsiTarget.ServerTarget')]
    param(
        # Gets the target with this name.
        [Parameter(ParameterSetName = 'Target', Position = 0, ValueFromPipelineByPropertyName)]
        [ValidateNotNullOrEmpty()] [string] $TargetName,
        # Gets the targets to which this disk is mapped.
        [Parameter(ParameterSetName = 'Device', ValueFromPipelineByPropertyName)]
        [ValidateNotNullOrEmpty()] [Alias('DevicePath')] [string] $Path,
        # Gets the targets that allow this initiator.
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
        $list = Invoke-Cli $PSCmdlet 'target list' -Options (Get-ListFilter $TargetName $Path $InitiatorId)
        if ($list) { foreach ($info in $list.targets) { ConvertTo-Target $info } }
    }
}

function Set-IscsiServerTarget {
    <#
    .SYNOPSIS
    Changes a target's initiators, CHAP secrets, IQN or state.
    .DESCRIPTION
    Either all of the changes are applied, or none of them. Settings that are not specified keep their values.
    A target from the pipeline specifies all of its properties, including its initiators, so get it just before.
    .EXAMPLE
    Set-IscsiServerTarget -TargetName sql -EnableChap $true -Chap (Get-Credential)
    #>
    [CmdletBinding(DefaultParameterSetName = 'TargetName')]
    [OutputType('PyIscsiTarget.ServerTarget')]
    param(
        # The name of the target.
        [Parameter(ParameterSetName = 'TargetName', Mandatory, Position = 0, ValueFromPipelineByPropertyName)]
        [string] $TargetName,
        # A target from Get-IscsiServerTarget.
        [Parameter(ParameterSetName = 'InputObject', Mandatory)] [PSTypeName('PyIscsiTarget.ServerTarget')] $InputObject,
        # The new IQN.
        [Parameter(ValueFromPipelineByPropertyName)] [ValidateNotNullOrEmpty()] [string] $TargetIqn,
        # A note for administrators.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $Description,
        # $false closes the target's sessions and denies all logins.
        [Parameter(ValueFromPipelineByPropertyName)] [bool] $Enable,
        # $false turns off CHAP and reverse CHAP, and deletes their secrets.
        [bool] $EnableChap,
        # The CHAP user name and secret of the initiators. This turns on CHAP.
        [ValidateNotNull()] [pscredential] $Chap,
        # $false turns off reverse CHAP, and deletes its secret.
        [bool] $EnableReverseChap,
        # The user name and secret with which the target authenticates itself. This turns on reverse CHAP.
        [ValidateNotNull()] [pscredential] $ReverseChap,
        # The largest data segment that the target accepts, in bytes.
        [Parameter(ValueFromPipelineByPropertyName)] [int] $MaxReceiveDataSegmentLength,
        # The most unsolicited data that the target accepts for a command, in bytes.
        [Parameter(ValueFromPipelineByPropertyName)] [int] $FirstBurstLength,
        # The most data in one sequence, in bytes.
        [Parameter(ValueFromPipelineByPropertyName)] [int] $MaxBurstLength,
        # Has no effect, because the server allocates its buffers as needed.
        [Parameter(ValueFromPipelineByPropertyName)] [int] $ReceiveBufferCount,
        # Must be $true.
        [Parameter(ValueFromPipelineByPropertyName)] [bool] $EnforceIdleTimeoutDetection = $true,
        # Replaces the list of allowed initiators. New-IscsiServerTarget describes the format.
        [Parameter(ValueFromPipelineByPropertyName)] [string[]] $InitiatorIds,
        # Returns the target.
        [switch] $PassThru,
        # Changes the IQN even if initiators are connected.
        [switch] $Force,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    begin {
        $onCommandLine = @($PSBoundParameters.Keys)
        $secrets = @($Chap, $ReverseChap | Where-Object { $_ } | ForEach-Object { $_.Password })
    }
    process {
        if ($EnforceIdleTimeoutDetection) {
            $name = if ($InputObject) { $InputObject.TargetName } else { $TargetName }
            $result = Invoke-Cli $PSCmdlet 'target change' "name=$name" (Get-TargetChange $PSBoundParameters) $secrets
            if ($result -and $PassThru) { ConvertTo-Target $result.target_info }
        }
        else {
            Write-Failure $PSCmdlet unsupported ('-EnforceIdleTimeoutDetection cannot be turned off. To tolerate longer ' +
                'outages, increase ping_timeout_s in the [server] table of the config.')
        }
        # PowerShell keeps these for the next object in the pipeline, even if that object lacks the property.
        foreach ($key in @($PSBoundParameters.Keys)) {
            if ($key -notin $onCommandLine) { $null = $PSBoundParameters.Remove($key) }
        }
    }
}

function Remove-IscsiServerTarget {
    <#
    .SYNOPSIS
    Removes a target and keeps its disks.
    .DESCRIPTION
    The disks remain on the server, and can be mapped to another target.
    .EXAMPLE
    Get-IscsiServerTarget | Remove-IscsiServerTarget
    #>
    [CmdletBinding(DefaultParameterSetName = 'TargetName')]
    param(
        # The name of the target.
        [Parameter(ParameterSetName = 'TargetName', Mandatory, Position = 0, ValueFromPipelineByPropertyName)]
        [string] $TargetName,
        # A target from Get-IscsiServerTarget.
        [Parameter(ParameterSetName = 'InputObject', Mandatory)] [PSTypeName('PyIscsiTarget.ServerTarget')] $InputObject,
        # Removes the target even if initiators are connected.
        [switch] $Force,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $name = if ($InputObject) { $InputObject.TargetName } else { $TargetName }
        $null = Invoke-Cli $PSCmdlet 'target remove' "name=$name" ((Get-RemovalOption $Force) + @{ 'keep-disks' = $true })
    }
}

function Get-IscsiTargetServerSetting {
    <#
    .SYNOPSIS
    Gets the server's addresses, and whether iSCSI is enabled on them.
    .DESCRIPTION
    If the server listens on all addresses, each of them is returned.
    If the server is not running, the portals in the config are returned.
    .EXAMPLE
    (Get-IscsiTargetServerSetting).Portals.IPEndpoint
    #>
    [CmdletBinding(PositionalBinding = $false)]
    [OutputType('PyIscsiTarget.ServerSetting')]
    param(
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        $list = Invoke-Cli $PSCmdlet 'portal list'
        if ($list) { ConvertTo-Setting $list }
    }
}

function Set-IscsiTargetServerSetting {
    <#
    .SYNOPSIS
    Disables or enables iSCSI on one of the server's addresses.
    .DESCRIPTION
    Disabling an address closes the sessions that use it. Reservations are kept.
    .EXAMPLE
    Set-IscsiTargetServerSetting -IP 192.0.2.1 -Enable $false
    #>
    [CmdletBinding(DefaultParameterSetName = 'IpScoped')]
    [OutputType('PyIscsiTarget.ServerSetting')]
    param(
        # An IP address of the server.
        [Parameter(ParameterSetName = 'IpScoped', Mandatory, Position = 0)] [string] $IP,
        # Must be the port on which the server already listens.
        [Parameter(ParameterSetName = 'IpScoped')] [int] $Port,
        # $false rejects connections to the address, and omits it from discovery.
        [Parameter(ParameterSetName = 'IpScoped')] [bool] $Enable,
        # Must be $false.
        [Parameter(ParameterSetName = 'ServerGlobal', Mandatory)] [bool] $DisableRemoteManagement,
        # Returns the settings.
        [switch] $PassThru,
        # Must be this computer.
        [Parameter(ValueFromPipelineByPropertyName)] [string] $ComputerName,
        # Not supported.
        [Parameter(ValueFromPipelineByPropertyName)] [pscredential] $Credential
    )
    process {
        if ($DisableRemoteManagement) {
            Write-Failure $PSCmdlet unsupported ('-DisableRemoteManagement is not supported. Restrict PowerShell remoting, ' +
                'and set web = false in the [server] table of the config.')
            return
        }
        if ($PSBoundParameters.ContainsKey('Port')) {
            $list = Invoke-Cli $PSCmdlet 'portal list'
            if (-not $list) { return }
            if (-not ($list.portals | Where-Object { $_.address -eq $IP.Split('%')[0] -and $_.port -eq $Port })) {
                Write-Failure $PSCmdlet unsupported ("The server does not listen on port $Port of $IP, and -Port cannot " +
                    'change that. Edit portals in the [server] table of the config, then run: pyiscsi-target reload')
                return
            }
        }
        if ($PSBoundParameters.ContainsKey('Enable')) {
            $command = if ($Enable) { 'portal enable' } else { 'portal disable' }
            if (-not (Invoke-Cli $PSCmdlet $command $IP @{ force = -not $Enable })) { return }
        }
        if (-not $PassThru) { return }
        $list = Invoke-Cli $PSCmdlet 'portal list'
        if ($list) { ConvertTo-Setting $list }
    }
}

function Get-ListFilter([string] $TargetName, [string] $Path, [string] $InitiatorId) {
    <# Returns the options of `target list` and `disk list`. #>
    $options = @{}
    if ($TargetName) { $options.target = "name=$TargetName" }
    if ($Path) { $options.disk = Get-DiskArgument $Path }
    if ($InitiatorId) { $options.initiator = $InitiatorId }
    $options
}

function Get-TargetChange($Bound) {
    <# Returns the options of `target change` for the parameters of Set-IscsiServerTarget. #>
    $options = @{}
    foreach ($name in $Bound.Keys) {
        $value = $Bound[$name]
        switch ($name) {
            TargetIqn { $options.iqn = $value }
            Description { $options.description = [string] $value }
            Enable { $options.state = if ($value) { 'enabled' } else { 'disabled' } }
            EnableChap { $options.chap = if ($value) { 'on' } else { 'off' } }
            Chap { $options += @{ 'chap-user' = [string] $value.UserName; 'chap-stdin' = $true } }
            EnableReverseChap { $options['mutual-chap'] = if ($value) { 'on' } else { 'off' } }
            ReverseChap { $options += @{ 'mutual-user' = [string] $value.UserName; 'mutual-stdin' = $true } }
            MaxReceiveDataSegmentLength { $options['max-recv-data-segment-length'] = $value }
            FirstBurstLength { $options['first-burst-length'] = $value }
            MaxBurstLength { $options['max-burst-length'] = $value }
            InitiatorIds {
                # The command skips blank values, so a list of them must not leave the old initiators allowed.
                $options.allow = @($value | Where-Object { "$_".Trim() })
                $options['deny-all'] = $options.allow.Count -eq 0
            }
        }
    }
    # A script disables a target to disconnect its initiators.
    $options.force = [bool] $Bound['Force'] -or $options['state'] -eq 'disabled'
    $options
}
