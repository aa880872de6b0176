# The rest of Microsoft's cmdlets fail and name an alternative. Without these functions, PowerShell
# would load Microsoft's module where it is installed, and the script would change the wrong server.

$script:Alternatives = @{
    'Convert-IscsiVirtualDisk'              = 'To change the format of an image, run: pyiscsi-target disk convert'
    'Dismount-IscsiVirtualDiskSnapshot'     = 'To remove a copy of a snapshot, use Remove-IscsiVirtualDisk.'
    'Export-IscsiTargetServerConfiguration' = 'Copy the config file, or run: pyiscsi-target backup'
    'Export-IscsiVirtualDiskSnapshot'       = 'To serve a copy of a snapshot, run: pyiscsi-target disk clone --snapshot'
    'Import-IscsiTargetServerConfiguration' = 'Use Import-IscsiVirtualDisk and New-IscsiServerTarget, or run: pyiscsi-target restore'
    'Mount-IscsiVirtualDiskSnapshot'        = 'To serve a copy of a snapshot, run: pyiscsi-target disk clone --snapshot'
    'Stop-IscsiVirtualDiskOperation'        = 'Nothing continues in the background after a cmdlet has returned.'
}

foreach ($name in $Alternatives.Keys) {
    Set-Item "function:script:$name" {
        <#
        .SYNOPSIS
        Not supported by pyiscsi-target. The cmdlet's error names an alternative.
        #>
        [CmdletBinding(PositionalBinding = $false)]
        param(
            [Parameter(ValueFromPipeline)] $InputObject,
            [Parameter(ValueFromRemainingArguments)] $Remaining
        )
        end {
            $name = $MyInvocation.MyCommand.Name
            Write-Failure $PSCmdlet unsupported "$name is not supported by pyiscsi-target. $($Alternatives[$name])"
        }
    }
}
