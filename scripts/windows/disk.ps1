# The steps that use a file system on the data disk.

function Get-OwnDisks($Lab, [string] $Name) {
    # Select by serial number, so that no other disk of this machine is ever touched.
    Update-HostStorageCache
    Get-Disk | Where-Object { $_.SerialNumber -and $_.SerialNumber.Trim() -eq $Lab.Serials[$Name] }
}

function Find-OwnDisk($Lab, [string] $Name) {
    Wait-For "the disk '$Name'" 30 { Get-OwnDisks $Lab $Name | Select-Object -First 1 }
}

function Set-Online($Disk) {
    # Windows leaves new shared disks offline and read-only. The two settings need two calls.
    if ($Disk.IsOffline) { Set-Disk -Number $Disk.Number -IsOffline $false }
    Set-Disk -Number $Disk.Number -IsReadOnly $false
}

function Open-Volume($Lab) {
    # A step that has failed may have left the disk offline.
    Set-Online (Find-OwnDisk $Lab 'data')
    $null = Wait-For 'the volume' 30 { Test-Path $Lab.Drive }
}

function Close-Volume($Lab) {
    # Taking the disk offline flushes and drops the cache.
    Set-Disk -Number (Find-OwnDisk $Lab 'data').Number -IsOffline $true
}

function Format-OwnDisk($Lab, [string] $FileSystem) {
    $disk = Find-OwnDisk $Lab 'data'
    Set-Online $disk
    if ($disk.PartitionStyle -ne 'RAW') { Clear-Disk -Number $disk.Number -RemoveData -Confirm:$false }
    Initialize-Disk -Number $disk.Number -PartitionStyle GPT
    $partition = New-Partition -DiskNumber $disk.Number -UseMaximumSize -AssignDriveLetter
    $null = $partition | Format-Volume -FileSystem $FileSystem -Confirm:$false
    $Lab.Letter = $partition.DriveLetter
    $Lab.Drive = "$($partition.DriveLetter):/"
}

function Write-Data($Lab, [string] $Name, [int] $Length = 64MB) {
    # Write random data to our disk, and return its hash.
    $bytes = New-Object byte[] $Length
    (New-Object Random).NextBytes($bytes)
    $file = Join-Path $Lab.Drive $Name
    [IO.File]::WriteAllBytes($file, $bytes)
    (Get-FileHash $file).Hash
}

function Reset-Cache($Lab) {
    Close-Volume $Lab
    Open-Volume $Lab
}

function Compare-Data($Lab, [string] $Name, [string] $Hash) {
    if ((Get-FileHash (Join-Path $Lab.Drive $Name)).Hash -ne $Hash) { throw "$Name does not match the data that was written" }
}

function Get-DiskSpd($Lab) {
    if ($Lab.DiskSpd) { return $Lab.DiskSpd }
    $zip, $folder = (Join-Path $Lab.Work 'diskspd.zip'), (Join-Path $Lab.Work 'diskspd')
    try {
        $from = 'https://github.com/microsoft/diskspd/releases/latest/download/DiskSpd.zip'
        # GitHub requires TLS 1.2, which older versions of .NET do not enable by default.
        [Net.ServicePointManager]::SecurityProtocol = [Net.ServicePointManager]::SecurityProtocol -bor 'Tls12'
        Invoke-WebRequest $from -OutFile $zip -UseBasicParsing
        Expand-Archive $zip $folder
    }
    catch { Stop-Step "DISKSPD cannot be downloaded: $($_.Exception.Message) Specify its path with -DiskSpd." }
    $Lab.DiskSpd = (Get-ChildItem $folder -Recurse -Filter diskspd.exe | Where-Object FullName -Match 'amd64').FullName
    $Lab.DiskSpd
}

$diskSteps = @(
    @{
        Name = 'Format with ReFS'
        Needs = 'Find the disk'
        Do = {
            param($lab)
            try { Format-OwnDisk $lab 'ReFS' }
            catch {
                if ($_.Exception.Message -match 'not supported') { Stop-Step 'this edition of Windows cannot format ReFS' }
                Assert-English "Formatting failed, perhaps because this edition lacks ReFS: $($_.Exception.Message)"
                throw
            }
            $hash = Write-Data $lab 'refs.bin'
            Reset-Cache $lab
            Compare-Data $lab 'refs.bin' $hash
        }
    }
    @{
        Name = 'Format with NTFS'
        Needs = 'Find the disk'
        Do = { param($lab) Format-OwnDisk $lab 'NTFS' }
    }
    @{
        Name = 'Write data and read it back'
        Needs = 'Format with NTFS'
        Do = {
            param($lab)
            $lab.Hash = Write-Data $lab 'data.bin'
            Reset-Cache $lab
            Compare-Data $lab 'data.bin' $lab.Hash
        }
    }
    @{
        Name = 'Benchmark with DISKSPD'
        Needs = 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $program, $file = (Get-DiskSpd $lab), (Join-Path $lab.Drive 'load.dat')
            # In an elevated shell, -c does not write the file, so the benchmark would measure allocation too.
            $null = Invoke-Program $lab $program @('-c1G', '-b1M', '-w100', '-d30', '-Sh', $file)
            $options = '-b4K', '-t2', '-o32', '-r', '-w50', '-d30', '-Sh', '-L', $file
            Invoke-Program $lab $program $options | Set-Content (Join-Path $lab.Folder 'diskspd.txt') -Encoding UTF8
            Remove-Item $file
        }
    }
    @{
        Name = 'Restore a snapshot'
        Needs = 'Write data and read it back'
        Do = {
            param($lab)
            Close-Volume $lab  # a mounted file system would write its old cache
            $null = Invoke-Target $lab @('disk', 'snapshot', 'before', 'data', '--config', 'proof.toml')
            Open-Volume $lab
            $later = Join-Path $lab.Drive 'later.txt'
            'written after the snapshot' | Set-Content $later
            Close-Volume $lab
            $null = Invoke-Target $lab @('disk', 'restore', 'before', 'data', '--alone', '--config', 'proof.toml', '--force')
            Open-Volume $lab
            if (Test-Path $later) { throw 'A file that was written after the snapshot is still there' }
            Compare-Data $lab 'data.bin' $lab.Hash
        }
    }
    @{
        Name = 'Expand the disk online'
        Needs = 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $null = Invoke-Target $lab @('disk', 'resize', 'data', '12GiB', '--config', 'proof.toml')
            Wait-For 'the new size' 30 {
                Update-HostStorageCache
                (Find-OwnDisk $lab 'data').Size -eq 12GB
            } | Out-Null
            $most = (Get-PartitionSupportedSize -DriveLetter $lab.Letter).SizeMax
            Resize-Partition -DriveLetter $lab.Letter -Size $most
        }
    }
    @{
        Name = 'Reclaim free space'
        Needs = 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $null = Write-Data $lab 'waste.bin' 256MB  # the image frees whole blocks of 32 MiB
            Write-VolumeCache -DriveLetter $lab.Letter
            $before = [long] (Invoke-Initiator $lab 'mapped' 0)
            Remove-Item (Join-Path $lab.Drive 'waste.bin')
            Optimize-Volume -DriveLetter $lab.Letter -ReTrim
            $after = Wait-For 'free space in the image' 30 {
                $now = [long] (Invoke-Initiator $lab 'mapped' 0)
                if ($now -lt $before) { $now }
            }
            "$([int] (($before - $after) / 1MB)) MiB"
        }
    }
    @{
        Name = 'Kill the server under load'
        Needs = 'Write data and read it back'
        Do = {
            param($lab)
            Open-Volume $lab
            $null = Get-Failure { Save-Bundle $lab }  # the step that collects the logs reports this
            $load = $null
            if (Test-Passed $lab 'Benchmark with DISKSPD') {
                $file = '"' + (Join-Path $lab.Drive 'killed.dat') + '"'
                $run = @{ FilePath = $lab.DiskSpd; ArgumentList = '-c256M', '-b4K', '-o8', '-r', '-w50', '-d30', '-Sh', $file }
                $run.RedirectStandardOutput = Join-Path $lab.Folder 'killed.txt'
                $run.RedirectStandardError = Join-Path $lab.Work 'killed-errors.txt'
                $load = Start-Process @run -NoNewWindow -PassThru
                $null = $load.Handle  # without it, Windows PowerShell forgets the exit status
                Start-Sleep -Seconds 10
            }
            Stop-ServerProcess $lab
            Start-Server $lab -NoWait
            # Windows queues its I/O until the server is available again.
            $hash = Write-Data $lab 'killed.bin'
            $null = Get-Server $lab
            if ($load) {
                Wait-Process -Id $load.Id -Timeout 120 -ErrorAction SilentlyContinue
                if ($load.ExitCode -ne 0) { throw "DISKSPD reported errors (exit status $($load.ExitCode)); see killed.txt" }
            }
            Reset-Cache $lab
            Compare-Data $lab 'killed.bin' $hash
            Compare-Data $lab 'data.bin' $lab.Hash
            "Repair-Volume: $(Repair-Volume -DriveLetter $lab.Letter -Scan)"
        }
    }
)
