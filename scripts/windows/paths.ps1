# The steps with two paths to one disk: Multipath I/O.

$pathSteps = @(
    @{
        Name = 'Install Multipath I/O'
        Needs = 'Log in'
        Do = {
            param($lab)
            if ($lab.Addresses.Count -lt 2) { Stop-Step 'this machine has no address besides 127.0.0.1' }
            Install-Feature $lab 'Multipath-IO'
            if (-not (Get-MSDSMAutomaticClaimSettings).iSCSI) {
                Confirm-Change $lab 'Let Multipath I/O claim the iSCSI disks of this machine until the script ends?'
                Add-Undo $lab 'Multipath I/O for iSCSI' { $null = Disable-MSDSMAutomaticClaim -BusType iSCSI -Confirm:$false }
                $null = Enable-MSDSMAutomaticClaim -BusType iSCSI -Confirm:$false
            }
        }
    }
    @{
        Name = 'Use one disk over two paths'
        Needs = 'Install Multipath I/O', 'Format with NTFS'
        Do = {
            param($lab)
            Disconnect-Disks $lab
            $portals = $lab.Addresses | ForEach-Object { @{ TargetPortalAddress = $_; TargetPortalPortNumber = $lab.Port } }
            Connect-Paths $lab $portals -Multipath
            $null = Find-OwnDisk $lab 'data'
            Start-Sleep -Seconds 5  # the second path comes later
            mpclaim -s -d | Set-Content (Join-Path $lab.Folder 'mpclaim.txt') -Encoding UTF8
            # Never write to a disk that Windows sees as two disks.
            if (@(Get-OwnDisks $lab 'data').Count -ne 1) { Stop-Step 'Windows sees two disks; it may need a restart first' }
            Open-Volume $lab
            $hash = Write-Data $lab 'paths.bin'
            $first = Get-IscsiSession | Where-Object TargetNodeAddress -EQ $target | Select-Object -First 1
            # Without the target's name, this would also close unrelated sessions.
            Disconnect-IscsiTarget -NodeAddress $target -SessionIdentifier $first.SessionIdentifier -Confirm:$false
            Reset-Cache $lab
            Compare-Data $lab 'paths.bin' $hash
        }
    }
)
