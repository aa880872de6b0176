# The steps for the Windows service. They check what Wine does not implement: the virtual account and
# its permissions, the recovery actions, the firewall rule and the Event Log.

$serviceName = 'pyiscsi-target-proof'

function Invoke-Service($Lab, [string[]] $Arguments) {
    Invoke-Program $Lab (Join-Path $Lab.ServiceHome 'Scripts\pyiscsi-target.exe') $Arguments
}

function Get-ProofService {
    Get-CimInstance Win32_Service -Filter "Name = '$serviceName'"
}

$serviceSteps = @(
    @{
        Name = 'Install the service'
        Needs = 'Install the program'
        Do = {
            param($lab)
            Confirm-Change $lab "Install the service '$serviceName' with a firewall rule, and remove both at the end?"
            $lab.ServiceHome = Join-Path $env:ProgramFiles $serviceName
            $lab.ServiceData = Join-Path $env:ProgramData $serviceName
            $null = New-Item -ItemType Directory $lab.ServiceHome, $lab.ServiceData  # fails if they exist
            Add-Undo $lab 'the files of the service' { param($lab) Remove-Item $lab.ServiceHome, $lab.ServiceData -Recurse -Force }
            $null = Invoke-Program $lab (Find-Python $lab) @('-m', 'venv', $lab.ServiceHome)
            $root = Split-Path (Split-Path $PSScriptRoot)
            $null = Invoke-Program $lab (Join-Path $lab.ServiceHome 'Scripts\python.exe') @('-m', 'pip', 'install', '--quiet', $root)
            # With a CHAP secret, because its directory does not inherit permissions.
            $config = $lab.ServiceConfig = Join-Path $lab.ServiceData 'config.toml'
            $disk = Join-Path $lab.ServiceData 'thin.img'
            $null = Invoke-Service $lab @('init', $config, '--disk', "$disk=1GiB", '--allow', '127.0.0.1', '--portal', '127.0.0.1:32609', '--chap')
            $null = Invoke-Service $lab @('service', 'install', $config, '--name', $serviceName, '--firewall')
            Add-Undo $lab 'the service' { param($lab) $null = Invoke-Service $lab @('service', 'uninstall', '--name', $serviceName) }
            $installed = Get-ProofService
            $settings = Get-ItemProperty "HKLM:\SYSTEM\CurrentControlSet\Services\$serviceName"
            if ($installed.StartName -ne "NT SERVICE\$serviceName") { throw "The service runs as $($installed.StartName)" }
            if ($installed.StartMode -ne 'Auto') { throw "The start mode is $($installed.StartMode)" }
            if ($settings.PreshutdownTimeout -lt 60000) { throw 'The service has too little time to shut down' }
            if ("$($settings.RequiredPrivileges)" -ne 'SeChangeNotifyPrivilege') { throw 'The privileges are not restricted' }
            $null = Get-NetFirewallRule -DisplayName "$serviceName-iSCSI-In"
        }
    }
    @{
        Name = 'Manage the running service'
        Needs = 'Install the service'
        Do = {
            param($lab)
            Start-Service $serviceName
            foreach ($command in 'status', 'reload') { $null = Invoke-Service $lab @($command, $lab.ServiceConfig) }
            $image = Get-Item (Join-Path $lab.ServiceData 'thin.img')
            if ("$($image.Attributes)" -notmatch 'SparseFile') { throw 'The thin raw image is not a sparse file' }
        }
    }
    @{
        Name = 'Restart the service after a crash'
        Needs = 'Manage the running service'
        Do = {
            param($lab)
            $killed = (Get-ProofService).ProcessId
            Stop-Process -Id $killed -Force
            $null = Wait-For 'the service to restart' 90 {
                $now = Get-ProofService
                $now.State -eq 'Running' -and $now.ProcessId -ne $killed
            }
        }
    }
    @{
        Name = 'Report a failed start in the Event Log'
        Needs = 'Manage the running service'
        Do = {
            param($lab)
            Stop-Service $serviceName
            Add-Content $lab.ServiceConfig 'misspelled_key = 1'
            try { Start-Service $serviceName } catch { $null = $_ }  # this is expected to fail
            $logged = Get-WinEvent -FilterHashtable @{ LogName = 'Application'; ProviderName = $serviceName; StartTime = $lab.Started }
            if ("$($logged.Message)" -notmatch 'misspelled_key') { throw 'The event does not give the reason' }
        }
    }
)
