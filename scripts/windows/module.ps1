# The steps for the PowerShell module. Windows PowerShell 5.1 quotes arguments and encodes pipes
# differently from PowerShell 7, in which the module's own tests run.

function Test-ModuleLogin($Lab, [string] $Iqn, [string] $User, [string] $Secret) {
    $portal = @{ TargetPortalAddress = '127.0.0.1'; TargetPortalPortNumber = $Lab.ServicePort }
    $login = @{ NodeAddress = $Iqn; IsPersistent = $false; AuthenticationType = 'ONEWAYCHAP'; ChapUsername = $User }
    $created = New-IscsiTargetPortal @portal
    try {
        $wrong = try { Connect-IscsiTarget @portal @login -ChapSecret 'wrong-password' } catch { $null }
        if (-not $wrong) { $null = Connect-IscsiTarget @portal @login -ChapSecret $Secret }
        Disconnect-IscsiTarget -NodeAddress $Iqn -Confirm:$false
        if ($wrong) { throw 'The server accepted a wrong CHAP secret' }
    }
    finally { $created | Remove-IscsiTargetPortal -Confirm:$false }
}

function Invoke-LabStep($Lab, [string] $Step) {
    # Run lab.ps1 in a new session of this PowerShell, and return its output.
    $module = (Invoke-Program $Lab $installedProgram @('powershell')).Trim()
    $script = (Join-Path $PSScriptRoot 'lab.ps1'), $Step, $module, (Join-Path $dataDirectory 'lab')
    $options = '-NoProfile', '-NonInteractive', '-ExecutionPolicy', 'Bypass', '-File'
    Invoke-Program $Lab ([Diagnostics.Process]::GetCurrentProcess().Path) ($options + $script) $dataDirectory
}

$moduleSteps = @(
    @{
        Name = 'Create a target with the PowerShell module'
        Needs = 'Install the package', 'Log in'
        Do = {
            param($lab)
            $lab.ConfigVariable = $env:PYISCSI_TARGET_CONFIG
            Add-Undo $lab 'the module' {
                param($lab)
                $env:PYISCSI_TARGET_CONFIG = $lab.ConfigVariable
                Remove-Module PyIscsiTarget -ErrorAction SilentlyContinue
            }
            $env:PYISCSI_TARGET_CONFIG = $serviceConfig
            Import-Module (Invoke-Program $lab $installedProgram @('powershell')).Trim()

            $awkward = "it's `$x caf$([char] 0xE9) $([char] 0x416)"  # no code page has both letters
            $name, $description = "SQL `"1`" $awkward", "`"$awkward`" \"
            $path = Join-Path $dataDirectory "$awkward.vhdx"
            $secret = (New-Secret).Substring(0, 9) + " '`"`$x"
            $password = [securestring]::new()
            $secret.ToCharArray() | ForEach-Object { $password.AppendChar($_) }

            $null = New-IscsiVirtualDisk -Path $path -Size 64MB -Description $description
            $null = New-IscsiServerTarget -TargetName $name -InitiatorIds "IQN:$($lab.Initiator)"
            Add-IscsiVirtualDiskTargetMapping -TargetName $name -Path $path
            Set-IscsiServerTarget -TargetName $name -EnableChap $true -Chap ([pscredential]::new('lab', $password))
            $created = Get-IscsiServerTarget -TargetName $name
            $found = $created.TargetName, $created.LunMappings.Path, (Get-IscsiVirtualDisk -Path $path).Description
            if (($found -join '|') -cne "$name|$path|$description") { throw "The names have changed: $($found -join ', ')" }

            Test-ModuleLogin $lab $created.TargetIqn 'lab' $secret
            Remove-IscsiServerTarget -TargetName $name -Force
            Remove-IscsiVirtualDisk -Path $path
            if (-not (Test-Path -LiteralPath $path)) { throw 'Remove-IscsiVirtualDisk has deleted the image' }
            "PowerShell $($PSVersionTable.PSVersion)"
        }
    }
    @{
        Name = 'Build and tear down a lab twice'
        Needs = 'Install the package'
        Do = {
            param($lab)
            foreach ($cycle in 1, 2) {
                $iqn = Get-LastLine ((Invoke-LabStep $lab 'build') -split "`n")
                foreach ($lun in 0, 1) {
                    $url = "iscsi://127.0.0.1:$($lab.ServicePort)/$iqn/$lun"
                    $null = Invoke-Program $lab $lab.Python @((Join-Path $PSScriptRoot 'initiator.py'), 'abandon', $url)
                }
                if ((Invoke-LabStep $lab 'teardown') -notmatch 'is reserved') { throw 'The teardown did not warn about the reservations' }
            }
        }
    }
)
