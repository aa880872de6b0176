# The steps that use the installed service, which runs under its own account. The NTFS volume on the
# data disk stands for a second drive.

function Invoke-Service($Lab, [string[]] $Arguments) {
    Invoke-Program $Lab $installedProgram ($Arguments + '--config' + $serviceConfig)
}

function Assert-Served($Lab) {
    # Check that the service's first disk is online, and still has its data.
    $null = Invoke-Initiator $Lab 'verify' 0 -Service
}

function Add-ServiceDisk($Lab, [string] $Image, [int] $Lun) {
    # Attach an image, which is created if necessary, and write to it.
    $create = @(if (-not (Test-Path $Image)) { '--create', '--size', '64MiB' })
    $null = Invoke-Service $Lab (@('disk', 'attach', $Image, '--target', $serviceTarget, '--lun', $Lun) + $create)
    $null = Invoke-Initiator $Lab 'write' $Lun -Service
}

$serviceSteps = @(
    @{
        Name = 'Serve a disk with the service'
        Needs = 'Install the package'
        Do = {
            param($lab)
            $null = Invoke-Service $lab @('target', 'add', $serviceTarget, '--allow', '127.0.0.1')
            Add-ServiceDisk $lab (Join-Path $dataDirectory 'first.vhdx') 0
        }
    }
    @{
        Name = 'Unmap part of a raw image'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $image = Join-Path $dataDirectory 'thin.img'
            Add-ServiceDisk $lab $image 1
            $null = Invoke-Initiator $lab 'unmap' 1 -Service
            if ("$((Get-Item $image).Attributes)" -notmatch 'SparseFile') { throw 'The thin raw image is not a sparse file' }
        }
    }
    @{
        Name = 'Attach a disk on another volume'
        Needs = 'Serve a disk with the service', 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $directory = Join-Path $lab.Drive 'images'
            Add-ServiceDisk $lab (Join-Path $directory 'other.vhdx') 2
            Assert-Private $directory
        }
    }
    @{
        Name = 'Serve a disk in the root of a drive'
        Needs = 'Serve a disk with the service', 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $other = (New-Item -ItemType Directory (Join-Path $lab.Drive 'unrelated')).FullName
            Add-ServiceDisk $lab (Join-Path $lab.Drive 'quorum.vhdx') 4
            # The service itself replaces the image with a new file in the root.
            $null = Invoke-Service $lab @('disk', 'snapshot', 'root', 'quorum')
            $null = Invoke-Initiator $lab 'verify' 4 -Service
            $null = Invoke-Service $lab @('disk', 'delete-snapshot', 'root', 'quorum')
            if (@(Get-Trustees $other) -match $serviceSid) { throw "The service has inherited access to $other" }
        }
    }
    @{
        Name = 'Never grant the system drive or a whole drive'
        Needs = 'Serve a disk with the service', 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $junction = Join-Path $lab.Drive 'junction'
            $null = New-Item -ItemType Junction $junction -Value $lab.Drive
            $commands = @(
                , ('disk', 'attach', "$env:SystemDrive\root.vhdx", '--create', '--size', '64MiB', '--no-target')
                , ('schedule', 'add', 'root', $lab.Drive)
                , ('schedule', 'add', 'root', $junction)
            )
            foreach ($command in $commands) {
                # A desktop edition lets every account modify its drives, so the service may need no grant.
                $result = try { Invoke-Service $lab ($command + '--dry-run') } catch { if ("$_" -notmatch 'dedicated directory') { throw } }
                if ("$result" -match 'will be allowed') { throw "This command would grant access: $command" }
            }
        }
    }
    @{
        Name = 'Keep the permissions of an edited config'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $null = Invoke-Program $lab 'icacls.exe' @($serviceConfig, '/inheritance:d')
            $null = Invoke-Service $lab @('target', 'add', 'second')
            if ((Get-Acl $serviceConfig).Sddl -notmatch 'D:P') { throw 'The config inherits permissions again' }
            Assert-Private $serviceConfig
        }
    }
    @{
        Name = 'Report a directory that the service cannot use'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $original = [IO.File]::ReadAllBytes($serviceConfig)
            $directory = (New-Item -ItemType Directory (Join-Path $dataDirectory 'denied')).FullName
            $null = Invoke-Program $lab 'icacls.exe' @($directory, '/deny', "NT SERVICE\${serviceName}:(OI)(CI)(WD,AD)")
            Stop-Service $serviceName
            try {
                Add-Content $serviceConfig '', '[disks.denied]', "path = 'denied/disk.vhdx'", "size = '64 MiB'"
                Start-Service $serviceName
                Assert-Served $lab
                if ((Invoke-Service $lab @('status', '--json')) -notmatch 'service install') { throw 'The status gives no remedy' }
            }
            finally {
                Stop-Service $serviceName
                [IO.File]::WriteAllBytes($serviceConfig, $original)
                Start-Service $serviceName
            }
        }
    }
    @{
        Name = 'Back up to the root of a drive'
        Needs = 'Serve a disk with the service', 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            $null = Invoke-Service $lab @('backup', $lab.Drive)
            $null = Invoke-Service $lab @('backups', 'verify', $lab.Drive)
        }
    }
    @{
        Name = "The service reads an administrator's backup"
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $backups = Join-Path $dataDirectory 'backups'
            $null = Invoke-Service $lab @('backup', $backups)
            $backup = (Get-ChildItem $backups -Directory -Filter '2*').FullName
            Assert-Private $backup
            $null = Invoke-Service $lab @('schedule', 'add', 'proof', $backups, '--keep', '1', '--verify', 'always')
            # Earlier versions left the service out, which `install` repairs.
            $null = Invoke-Program $lab 'icacls.exe' @($backup, '/remove', "NT SERVICE\$serviceName", '/T')
            $null = Invoke-Target $lab @('install', '--name', $serviceName)
            $null = Invoke-Service $lab @('schedule', 'run', 'proof')
            if (Test-Path $backup) { throw 'The backup job could not replace the backup' }
        }
    }
    @{
        Name = 'Take a snapshot of an image that is being read'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $snapshot = 'disk', 'snapshot', 'busy', 'first'
            $reader = [IO.File]::Open((Join-Path $dataDirectory 'first.vhdx'), 'Open', 'Read', 'ReadWrite')
            $failure = Get-Failure { Invoke-Service $lab $snapshot }
            try { Assert-Served $lab }
            finally { $reader.Close() }
            if ($failure) { $null = Invoke-Service $lab $snapshot }
            Assert-Served $lab
            $failure
        }
    }
    @{
        Name = 'Reject an image that Windows has mounted'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $image = Join-Path $dataDirectory 'mounted.vhdx'
            $null = Invoke-Program $lab $installedProgram @('disk', 'create', $image, '--size', '64MiB')
            $null = Mount-DiskImage -ImagePath $image -Access ReadWrite -NoDriveLetter
            $failure = Get-Failure { Add-ServiceDisk $lab $image 3 }
            $null = Dismount-DiskImage -ImagePath $image
            if ("$failure" -notmatch 'in use') { throw "The image was not reported as in use. $failure" }
            Add-ServiceDisk $lab $image 3
        }
    }
    @{
        Name = 'Restart the service after a crash'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $killed = (Get-ProofService).ProcessId
            Stop-Process -Id $killed -Force
            $null = Wait-For 'the service to restart' 90 {
                $now = Get-ProofService
                $now.State -eq 'Running' -and $now.ProcessId -ne $killed
            }
            Assert-Served $lab
        }
    }
)
