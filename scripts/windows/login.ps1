# The steps that log in with Microsoft's initiator.

function Connect-ChapTarget($Lab, [string] $Kind, [string] $Secret) {
    # Log in to the target that requires CHAP, and return whether the login succeeded.
    $portal = $Lab.Portal
    $login = @{ NodeAddress = $chapTarget; IsPersistent = $false; ChapUsername = 'lab'; ChapSecret = $Secret }
    try { $null = Connect-IscsiTarget @login @portal -AuthenticationType $Kind }  # it must be uppercase
    catch {
        $Lab.LoginError = $_.Exception.Message
        return $false
    }
    $true
}

function Disconnect-ChapTarget {
    Disconnect-IscsiTarget -NodeAddress $chapTarget -Confirm:$false
}

function Test-ChapLogin($Lab, [string] $Kind) {
    # Log in with the correct secret, and check that the disk appears.
    if (-not (Connect-ChapTarget $Lab $Kind $Lab.Secret)) { throw "The correct CHAP secret was rejected: $($Lab.LoginError)" }
    try { $null = Find-OwnDisk $Lab 'locked' }
    finally { Disconnect-ChapTarget }
}

function Connect-Paths($Lab, [object[]] $Portals, [switch] $Multipath) {
    foreach ($portal in $Portals) {
        $session = Connect-IscsiTarget -NodeAddress $target -IsPersistent $false -IsMultipathEnabled ([bool] $Multipath) @portal
        if (-not $session.IsConnected) { throw 'Connect-IscsiTarget returned a session that is not connected' }
    }
}

function Disconnect-Disks($Lab) {
    # Close all sessions. The disks go offline first, so that Windows flushes its cache.
    try {
        $serials = $Lab.Serials.data, $Lab.Serials.witness
        Get-Disk | Where-Object { $_.SerialNumber -and $serials -contains $_.SerialNumber.Trim() -and -not $_.IsOffline } |
            ForEach-Object { Set-Disk -Number $_.Number -IsOffline $true }
    }
    finally { Disconnect-IscsiTarget -NodeAddress $target -Confirm:$false }
}

$loginSteps = @(
    @{
        Name = 'Discover the targets'
        Needs = 'Serve disks'
        Do = {
            param($lab)
            Add-Undo $lab 'the portal' {
                param($lab)
                # Remove-IscsiTargetPortal fails with a port number, but accepts the portal object.
                Get-IscsiTargetPortal |
                    Where-Object { $lab.Addresses -contains $_.TargetPortalAddress -and $_.TargetPortalPortNumber -eq $lab.Port } |
                    Remove-IscsiTargetPortal -Confirm:$false
            }
            foreach ($address in $lab.Addresses) {
                $portal = @{ TargetPortalAddress = $address; TargetPortalPortNumber = $lab.Port }
                try { $null = New-IscsiTargetPortal @portal }
                catch {
                    $why = "${address}: $($_.Exception.Message)"
                    continue
                }
                $lab.Portal = $portal
                break
            }
            if (-not $lab.Portal) { throw "Windows cannot reach the server. $why" }
            $names = @(Get-IscsiTarget | ForEach-Object NodeAddress)
            foreach ($name in $target, $chapTarget) {
                if ($names -notcontains $name) { throw "Windows does not list $name" }
            }
            "through $($lab.Portal.TargetPortalAddress)"
        }
    }
    @{
        Name = 'Log in'
        Needs = 'Discover the targets'
        Do = {
            param($lab)
            Add-Undo $lab 'the session' {
                param($lab)
                if (Get-IscsiSession | Where-Object TargetNodeAddress -EQ $target) { Disconnect-Disks $lab }
            }
            Connect-Paths $lab $lab.Portal
        }
    }
    @{
        Name = 'Find the disk'
        Needs = 'Log in'
        Do = {
            param($lab)
            $disk = Find-OwnDisk $lab 'data'
            $disk | Format-List * | Out-String | Set-Content (Join-Path $lab.Folder 'disk.txt') -Encoding UTF8
            "$($disk.FriendlyName), offline: $($disk.IsOffline), read-only: $($disk.IsReadOnly), provisioning: $($disk.ProvisioningType)"
        }
    }
    @{
        Name = 'Log in with CHAP'
        Needs = 'Discover the targets'
        Do = {
            param($lab)
            if (Connect-ChapTarget $lab 'ONEWAYCHAP' 'wrong-password') {
                Disconnect-ChapTarget
                throw 'The server accepted a wrong CHAP secret'
            }
            Test-ChapLogin $lab 'ONEWAYCHAP'
        }
    }
    @{
        Name = 'Log in with mutual CHAP'
        Needs = 'Log in with CHAP'
        Do = {
            param($lab)
            Confirm-Change $lab ('Set the mutual CHAP secret of this machine? The current secret cannot be ' +
                'restored. Answer no if you use mutual CHAP.')
            Set-IscsiChapSecret -ChapSecret (New-Secret)
            if (Connect-ChapTarget $lab 'MUTUALCHAP' $lab.Secret) {
                Disconnect-ChapTarget
                throw 'Windows accepted a server with a wrong CHAP secret'
            }
            Set-IscsiChapSecret -ChapSecret $lab.TargetSecret
            Test-ChapLogin $lab 'MUTUALCHAP'
        }
    }
)
