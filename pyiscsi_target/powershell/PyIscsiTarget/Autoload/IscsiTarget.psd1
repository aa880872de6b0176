@{
    RootModule           = 'IscsiTarget.psm1'
    ModuleVersion        = '2.0.0.0'  # that of Microsoft's module, which a script may require
    GUID                 = '6d1f8a53-2c0b-4b7e-8f34-91a5c7e0d2b6'
    Author               = 'The pyiscsi-target authors'
    Description          = "Loads PyIscsiTarget in place of Microsoft's IscsiTarget module."
    PowerShellVersion    = '5.1'
    CompatiblePSEditions = 'Desktop', 'Core'
    # PowerShell loads a module automatically only for the commands that are listed by name.
    FunctionsToExport    = @(
        'Add-IscsiVirtualDiskTargetMapping'
        'Checkpoint-IscsiVirtualDisk'
        'Convert-IscsiVirtualDisk'
        'Dismount-IscsiVirtualDiskSnapshot'
        'Export-IscsiTargetServerConfiguration'
        'Export-IscsiVirtualDiskSnapshot'
        'Get-IscsiServerTarget'
        'Get-IscsiTargetServerSetting'
        'Get-IscsiVirtualDisk'
        'Get-IscsiVirtualDiskSnapshot'
        'Import-IscsiTargetServerConfiguration'
        'Import-IscsiVirtualDisk'
        'Mount-IscsiVirtualDiskSnapshot'
        'New-IscsiServerTarget'
        'New-IscsiVirtualDisk'
        'Remove-IscsiServerTarget'
        'Remove-IscsiVirtualDisk'
        'Remove-IscsiVirtualDiskSnapshot'
        'Remove-IscsiVirtualDiskTargetMapping'
        'Resize-IscsiVirtualDisk'
        'Restore-IscsiVirtualDisk'
        'Set-IscsiServerTarget'
        'Set-IscsiTargetServerSetting'
        'Set-IscsiVirtualDisk'
        'Set-IscsiVirtualDiskSnapshot'
        'Stop-IscsiVirtualDiskOperation'
    )
    AliasesToExport      = @('Expand-IscsiVirtualDisk')
    CmdletsToExport      = @()
    VariablesToExport    = @()
}
