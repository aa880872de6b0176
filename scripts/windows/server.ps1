# The steps that unpack the package and serve disks with it.

$target = 'iqn.2026-11.org.pyiscsi-target:proof'
$serviceTarget = 'iqn.2026-11.org.pyiscsi-target:proof-service'
$chapTarget = 'iqn.2026-11.org.pyiscsi-target:proof-password'

function Invoke-Program($Lab, [string] $Program, [string[]] $Arguments, [string] $Directory = $Lab.Work) {
    # Run a program and return what it prints. Throws, with its last error, if it fails. Windows
    # PowerShell would treat each line on stderr as an error, so the output goes to files.
    $out, $log = (Join-Path $Lab.Work 'out.txt'), (Join-Path $Lab.Work 'err.txt')
    $quoted = $Arguments | ForEach-Object { '"' + $_ + '"' }
    $run = @{ FilePath = $Program; ArgumentList = $quoted; WorkingDirectory = $Directory }
    $process = Start-Process @run -NoNewWindow -Wait -PassThru -RedirectStandardOutput $out -RedirectStandardError $log
    if ($process.ExitCode) {
        $all = @(Get-Content $out) + @(Get-Content $log)
        Add-Content (Join-Path $Lab.Folder 'errors.txt') (@("$Program $Arguments") + $all)
        throw "$([IO.Path]::GetFileNameWithoutExtension($Program)) exited with status $($process.ExitCode): $(Get-LastLine $all)"
    }
    Get-Content $out -Raw
}

function Get-LastLine([string[]] $Lines) {
    $last = $Lines | Where-Object { "$_".Trim() } | Select-Object -Last 1
    if ($last) { $last.Trim() } else { 'it printed nothing' }
}

function Invoke-Target($Lab, [string[]] $Arguments) {
    Invoke-Program $Lab $Lab.Program $Arguments
}

function Invoke-Initiator($Lab, [string] $What, [int] $Lun, [switch] $Service) {
    # Run a check with a second initiator: see initiator.py.
    $port, $name = if ($Service) { $Lab.ServicePort, $serviceTarget } else { $Lab.Port, $target }
    $url = "iscsi://127.0.0.1:$port/$name/$Lun"
    "$(Invoke-Program $Lab $Lab.Python @((Join-Path $PSScriptRoot 'initiator.py'), $What, $url))".Trim()
}

function Assert-PathsFit([string] $Zip, [string] $Directory) {
    # Windows PowerShell would report a path that is too long as a missing file.
    $maxPathLength = 259
    Add-Type -AssemblyName System.IO.Compression.FileSystem
    $archive = [IO.Compression.ZipFile]::OpenRead($Zip)
    $longest = ($archive.Entries.FullName | Measure-Object Length -Maximum).Maximum
    $archive.Dispose()
    $excess = "$Directory\".Length + $longest - $maxPathLength
    if ($excess -gt 0) { throw "The paths in $Directory would be $excess characters too long. Set TMP to a shorter directory" }
}

function Get-FreePort {
    $listener = New-Object Net.Sockets.TcpListener ([Net.IPAddress]::Loopback), 0
    $listener.Start()
    $listener.LocalEndpoint.Port
    $listener.Stop()
}

function New-Secret {
    # Windows accepts secrets of 12 to 16 characters.
    -join (1..14 | ForEach-Object { [char[]] 'abcdefghijkmnpqrstuvwxyz23456789' | Get-Random })
}

function Start-Server($Lab, [switch] $NoWait) {
    $ready = Join-Path $Lab.Work 'ready.json'
    Remove-Item $ready -ErrorAction SilentlyContinue  # a killed server leaves it behind
    $Lab.Starts += 1
    $Lab.Log = Join-Path $Lab.Folder "server-$($Lab.Starts).log"
    $run = @{ FilePath = $Lab.Program; WorkingDirectory = $Lab.Work; RedirectStandardError = $Lab.Log }
    $run.ArgumentList = 'serve', 'proof.toml', '--ready-file', 'ready.json'
    $Lab.Server = Start-Process @run -NoNewWindow -PassThru -RedirectStandardOutput (Join-Path $Lab.Work 'serve.txt')
    if (-not $NoWait) { $null = Get-Server $Lab }
}

function Get-Server($Lab) {
    # Wait for the server's ready file, and return its content. The pid differs from the launcher's.
    $ready = Join-Path $Lab.Work 'ready.json'
    Wait-For 'the server' 60 {
        if (Test-Path $ready) { Get-Content $ready -Raw | ConvertFrom-Json }
        elseif ($Lab.Server.HasExited) { throw "The server exited: $(Get-LastLine (Get-Content $Lab.Log))" }
    }
}

function Stop-ServerProcess($Lab) {
    # Kill the server, and wait until Windows has closed its files.
    $process = (Get-Server $Lab).pid
    Stop-Process -Id $process -Force
    Wait-Process -Id $process -Timeout 30 -ErrorAction SilentlyContinue
}

$serverSteps = @(
    @{
        Name = 'Describe the machine'
        Do = {
            param($lab)
            $null = New-Item -ItemType Directory $lab.Work
            Add-Undo $lab 'the temporary folder' { param($lab) Remove-Tree $lab.Work }
            $system = Get-CimInstance Win32_OperatingSystem
            $lab.IsServer = $system.ProductType -ne 1
            $lab.Machine = "$($system.Caption), build $($system.BuildNumber), PowerShell $($PSVersionTable.PSVersion)"
            @(
                $lab.Machine
                "New disks: $((Get-StorageSetting).NewDiskPolicy)"
                "Connect-IscsiTarget: $((Get-Command Connect-IscsiTarget).Parameters.Keys -join ' ')"
            ) | Set-Content (Join-Path $lab.Folder 'machine.txt') -Encoding UTF8
            $lab.Machine
        }
    }
    @{
        Name = 'Unpack the package'
        Needs = 'Describe the machine'
        Do = {
            param($lab)
            $checksum = "$($lab.Zip).sha256"
            if ((Test-Path $checksum) -and (Get-Content $checksum).Split(' ')[0] -ne (Get-FileHash $lab.Zip).Hash) {
                throw "The zip does not match $checksum"
            }
            $directory = Join-Path $lab.Work "B$([char] 0xFC)ro 1"  # the launcher must cope with any path
            Assert-PathsFit $lab.Zip $directory
            Expand-Archive $lab.Zip $directory
            $lab.Package = (Get-ChildItem $directory).FullName
            $lab.Python = Join-Path $lab.Package 'python\python.exe'
            $lab.Program = Join-Path $lab.Package 'pyiscsi-target.exe'
            (Invoke-Target $lab @('--version')).Trim()
        }
    }
    @{
        Name = "Start Microsoft's initiator"
        Do = {
            param($lab)
            $service = Get-Service MSiSCSI
            $lab.Service = @{ Runs = $service.Status -eq 'Running'; Type = $service.StartType }
            Add-Undo $lab "the service MSiSCSI" {
                param($lab)
                if (-not $lab.Service.Runs) { Stop-Service MSiSCSI -Force }
                Set-Service MSiSCSI -StartupType $lab.Service.Type
            }
            if (-not $lab.Service.Runs) {
                Set-Service MSiSCSI -StartupType Manual
                Start-Service MSiSCSI
            }
            $lab.Initiator = (Get-InitiatorPort -ConnectionType iSCSI | Select-Object -First 1).NodeAddress
            $lab.Initiator
        }
    }
    @{
        Name = 'Serve disks'
        Needs = 'Unpack the package', "Start Microsoft's initiator"
        Do = {
            param($lab)
            # Loopback, and for a second path the first address of the machine. Only these two are allowed.
            $own = Get-NetIPAddress -AddressFamily IPv4 |
                Where-Object { "$($_.AddressState)" -eq 'Preferred' -and $_.IPAddress -notmatch '^(127\.0\.0\.1$|169\.254\.)' } |
                Select-Object -First 1
            $lab.Addresses = @('127.0.0.1') + @($own | ForEach-Object IPAddress)
            $lab.Port = Get-FreePort
            $lab.Secret, $lab.TargetSecret = (New-Secret), (New-Secret)
            # WriteAllText avoids the line ending that PowerShell 5.1 would add to the secret.
            [IO.File]::WriteAllText((Join-Path $lab.Work 'secret'), $lab.Secret)
            [IO.File]::WriteAllText((Join-Path $lab.Work 'target-secret'), $lab.TargetSecret)
            $lab.Serials = @{}
            foreach ($disk in 'data', 'witness', 'locked') {
                $lab.Serials[$disk] = $disk + [guid]::NewGuid().ToString('N').Substring(0, 12)
            }
            $portals = ($lab.Addresses | ForEach-Object { "`"${_}:$($lab.Port)`"" }) -join ', '
            $allowed = ($lab.Addresses | ForEach-Object { "`"$_`"" }) -join ', '
            $config = @"
[server]
portals = [$portals]
web = false

[disks.data]
path = "data.vhdx"
size = "10 GiB"
serial = "$($lab.Serials.data)"

[disks.witness]
path = "witness.vhdx"
size = "1 GiB"
serial = "$($lab.Serials.witness)"

[disks.locked]
path = "locked.vhdx"
size = "1 GiB"
serial = "$($lab.Serials.locked)"

[targets."$target"]
luns = { 0 = "data", 1 = "witness" }
initiators = [$allowed]
limits = { max_sessions = 384 }

[targets."$chapTarget"]
luns = { 0 = "locked" }
initiators = [$allowed]
chap = { user = "lab", secret_file = "secret" }
mutual_chap = { user = "target", secret_file = "target-secret" }
"@
            [IO.File]::WriteAllText((Join-Path $lab.Work 'proof.toml'), $config)
            Add-Undo $lab 'the server' {
                param($lab)
                # It has normally stopped by now, but a failed step must not leave it running.
                $ready = Join-Path $lab.Work 'ready.json'
                if (Test-Path $ready) {
                    $left = (Get-Content $ready -Raw | ConvertFrom-Json).pid
                    Stop-Process -Id $left -Force -ErrorAction SilentlyContinue
                    Wait-Process -Id $left -ErrorAction SilentlyContinue
                }
            }
            Add-Undo $lab 'the support bundle' { param($lab) Save-Bundle $lab }  # if the script ends early
            Start-Server $lab
            "on $($lab.Addresses -join ' and '), port $($lab.Port)"
        }
    }
)
