# The final steps: logs, logout, and checks that do not use Microsoft's initiator.

function Stop-Server($Lab) {
    $process = (Get-Server $Lab).pid
    $null = Invoke-Target $Lab @('stop', 'proof.toml')
    Wait-Process -Id $process -Timeout 60 -ErrorAction SilentlyContinue
    if (Get-Process -Id $process -ErrorAction SilentlyContinue) { throw 'The server is still running after 60 s' }
}

$lastSteps = @(
    @{
        Name = 'Collect the logs'
        Needs = 'Serve disks'
        Do = {
            param($lab)
            $events = foreach ($source in 'iScsiPrt', 'disk', 'Ntfs', 'mpio') {
                # Get-WinEvent fails if the source does not exist or has no events.
                try { Get-WinEvent -FilterHashtable @{ LogName = 'System'; ProviderName = $source; StartTime = $lab.Started } }
                catch { $null = $_ }
            }
            $events | Sort-Object TimeCreated | Format-List TimeCreated, ProviderName, Id, Message | Out-String |
                Set-Content (Join-Path $lab.Folder 'events.txt') -Encoding UTF8
            Save-Bundle $lab
            Invoke-Target $lab @('status', 'proof.toml', '--json') | Set-Content (Join-Path $lab.Folder 'status.json') -Encoding UTF8
            "$(@($events).Count) Windows events"
        }
    }
    @{
        Name = 'Log out'
        Needs = 'Log in'
        Do = { param($lab) Undo-All $lab -Until 'the portal' }
    }
    @{
        Name = 'Serve many concurrent sessions'
        Needs = 'Serve disks'
        Do = { param($lab) Invoke-Initiator $lab 'sessions' 0 }
    }
    @{
        Name = 'A served image is locked'
        Needs = 'Serve disks'
        Do = {
            param($lab)
            $image = Join-Path $lab.Work 'witness.vhdx'
            # Open it read-write, as a virtual machine would.
            try { $null = Mount-DiskImage -ImagePath $image -Access ReadWrite -NoDriveLetter }
            catch { return $_.Exception.Message }
            $null = Dismount-DiskImage -ImagePath $image
            throw 'Windows mounted it, so a virtual machine could damage it'
        }
    }
    @{
        Name = 'Stop the server cleanly'
        Needs = 'Serve disks'
        Do = { param($lab) Stop-Server $lab }
    }
    @{
        Name = 'Mount the image in Windows'
        Needs = 'Stop the server cleanly', 'Format with NTFS'
        Do = {
            param($lab)
            $image = Join-Path $lab.Work 'data.vhdx'
            if (Get-Command Test-VHD -ErrorAction SilentlyContinue) {  # it comes with Hyper-V
                if (-not (Test-VHD $image)) { throw 'Test-VHD reports that the image is invalid' }
            }
            Add-Undo $lab 'the mounted image' {
                param($lab)
                $null = Dismount-DiskImage -ImagePath (Join-Path $lab.Work 'data.vhdx')
            }
            $null = Mount-DiskImage -ImagePath $image -Access ReadOnly
            $partitions = @(Get-Partition -DiskNumber (Get-DiskImage -ImagePath $image).Number)
            Undo-All $lab -Until 'the mounted image'
            "$($partitions.Count) partitions"
        }
    }
    @{
        Name = 'Stop the server with Ctrl-Break'
        Needs = 'Stop the server cleanly'
        Do = {
            param($lab)
            $null = Invoke-Program $lab $lab.Python @((Join-Path $PSScriptRoot 'ctrl_break.py'), $lab.Program, 'proof.toml')
            Copy-Item (Join-Path $lab.Work 'err.txt') (Join-Path $lab.Folder 'server-ctrl-break.log')
        }
    }
    @{
        Name = 'No server has logged an internal error'
        Needs = 'Serve disks'
        Do = {
            param($lab)
            $logs = Get-ChildItem -LiteralPath $lab.Folder -Filter 'server-*'
            $failed = $logs | Where-Object { (Get-Content -LiteralPath $_.FullName) -match 'event=internal_error' }
            if ($failed) { throw "See internal_error in $($failed.Name -join ', ')" }
        }
    }
)
