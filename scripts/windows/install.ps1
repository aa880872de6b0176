# The steps that install, upgrade and uninstall the package. They check what Wine does not implement:
# the virtual account, NTFS permissions, the firewall and the Mark of the Web.

$serviceName = 'pyiscsi-target-proof'
$serviceSid = '^S-1-5-80-'
$ruleName = "$serviceName-iSCSI-In"
$publicRuleName = "$serviceName-iSCSI-Public-In"
$autoloadDirectory = Join-Path $env:ProgramFiles 'WindowsPowerShell\Modules\IscsiTarget'
$programDirectory = Join-Path $env:ProgramFiles 'pyiscsi-target'
$dataDirectory = Join-Path $env:ProgramData $serviceName
$installedProgram = Join-Path $programDirectory 'pyiscsi-target.exe'
$serviceConfig = Join-Path $dataDirectory 'config.toml'
$library = 'python\Lib\site-packages\pyiscsi_target'

function Get-ProofService {
    Get-CimInstance Win32_Service -Filter "Name = '$serviceName'"
}

function Get-MachinePath {
    # Return PATH as it is stored, because an installer must not expand its variables.
    $key = Get-Item 'HKLM:\SYSTEM\CurrentControlSet\Control\Session Manager\Environment'
    "$($key.GetValueKind('Path'));$($key.GetValue('Path', '', 'DoNotExpandEnvironmentNames'))".TrimEnd(';')
}

function Get-Trustees([string] $Path) {
    # Return the accounts that are allowed any access, as SDDL names them in every language.
    [regex]::Matches((Get-Acl $Path).Sddl, '\(A;[^)]*;([^;)]+)\)') | ForEach-Object { $_.Groups[1].Value }
}

function Assert-Private([string] $Path) {
    # Only administrators, the system, the owner and the service may have access.
    $trustees = @(Get-Trustees $Path)
    if (-not ($trustees -match $serviceSid)) { throw "The service has no access to $Path" }
    $others = $trustees -notmatch "^(BA|SY|OW|CO)$|$serviceSid"
    if ($others) { throw "$Path is also accessible to $others" }
}

function Get-ServedVersion($Lab) {
    # This runs in a directory without a config, so the command must find that of the service.
    (Invoke-Program $Lab $installedProgram @('status', '--json') $Lab.Folder | ConvertFrom-Json).server.version
}

function Assert-Rule([string] $Name, [string] $Expected) {
    $rule = Get-NetFirewallRule -DisplayName $Name
    $ports = $rule | Get-NetFirewallPortFilter
    $scope = ($rule | Get-NetFirewallAddressFilter).RemoteAddress, ($rule | Get-NetFirewallInterfaceTypeFilter).InterfaceType
    $found = "$($rule.Enabled) $($rule.Direction) $($rule.Action) $($ports.Protocol) $($ports.LocalPort) $($rule.Profile) $scope"
    if ($found -ne "True Inbound Allow TCP $Expected") { throw "The rule $Name is: $found" }
}

function Test-Blocked($Lab, [int] $Port) {
    # Return whether `check` reports that the firewall blocks this port on the machine's own address.
    $config = Join-Path $Lab.Work 'firewall.toml'
    Set-Content $config '[server]', "portals = ['$($Lab.Addresses[1]):$Port']", "state_dir = 'firewall'", 'web = false'
    $null = Invoke-Program $Lab $installedProgram @('check', $config)
    [bool] (Select-String 'Windows Firewall blocks' (Join-Path $Lab.Work 'err.txt'))
}

function New-Package($Lab, [string] $Version, [hashtable] $Modules = @{}) {
    # Copy the package, replace its version and the source of $Modules, and return its launcher.
    $copy = Join-Path $Lab.Work $Version
    Copy-Item $Lab.Package $copy -Recurse
    $Modules['_version'] = "__version__ = '$Version'"
    foreach ($name in $Modules.Keys) {
        $file = Join-Path $copy "$library\$name.py"
        Set-Content $file $Modules[$name]
        Remove-Item (Join-Path (Split-Path $file) "__pycache__\$(Split-Path $name -Leaf).*.pyc")
    }
    Join-Path $copy 'pyiscsi-target.exe'
}

$installSteps = @(
    @{
        Name = 'Install the package'
        Needs = 'Unpack the package'
        Do = {
            param($lab)
            # An existing installation would be upgraded, and removed at the end.
            if ((Test-Path $programDirectory) -or (Test-Path $dataDirectory)) { Stop-Step 'pyiscsi-target is already installed on this machine' }
            Confirm-Change $lab "Install the program, the service '$serviceName' and two firewall rules, and remove them at the end?"
            Add-Undo $lab 'the installation' {
                param($lab)
                if (Test-Path $programDirectory) { $null = Invoke-Target $lab @('uninstall') }
                if (Test-Path $dataDirectory) {
                    foreach ($log in Get-ChildItem $dataDirectory -Filter 'config.log*') {
                        Copy-Item $log.FullName (Join-Path $lab.Folder "server-service-$($log.Name)")
                    }
                    Remove-Tree $dataDirectory
                }
            }
            # Explorer marks each file of a downloaded zip like this.
            Set-Content (Join-Path $lab.Package 'README.txt') '[ZoneTransfer]', 'ZoneId=3' -Stream Zone.Identifier
            $lab.PathBefore, $lab.ServicePort = (Get-MachinePath), (Get-FreePort)
            $install = 'install', '--name', $serviceName, '--portal', "127.0.0.1:$($lab.ServicePort)", '--web', '127.0.0.1:0'
            $null = Invoke-Target $lab ($install + '--dry-run')
            if ((Test-Path $programDirectory) -or (Test-Path $dataDirectory)) { throw 'The dry run has created a directory' }
            $lab.Installation = Invoke-Target $lab ($install + '--json') | ConvertFrom-Json
            $first = (Get-ProofService).ProcessId
            $null = Invoke-Target $lab $install
            if ((Get-ProofService).ProcessId -ne $first) { throw 'Installing the same version again has restarted the service' }
            Get-ServedVersion $lab
        }
    }
    @{
        Name = "Check the service's settings"
        Needs = 'Install the package'
        Do = {
            $service = Get-ProofService
            $settings = Get-ItemProperty "HKLM:\SYSTEM\CurrentControlSet\Services\$serviceName"
            if ($service.StartName -ne "NT SERVICE\$serviceName") { throw "The service runs as $($service.StartName)" }
            if ($service.StartMode -ne 'Auto') { throw "The start mode is $($service.StartMode)" }
            if ($settings.PreshutdownTimeout -lt 60000) { throw 'The service has too little time to shut down' }
            if ("$($settings.RequiredPrivileges)" -ne 'SeChangeNotifyPrivilege') { throw 'The privileges are not restricted' }
        }
    }
    @{
        Name = 'Check the firewall rules'
        Needs = 'Install the package'
        Do = {
            param($lab)
            Assert-Rule $ruleName "$($lab.ServicePort) Domain, Private Any Any"
            Assert-Rule $publicRuleName "$($lab.ServicePort) Public LocalSubnet Wired"
        }
    }
    @{
        Name = 'Report a portal that the firewall blocks'
        Needs = 'Install the package'
        Do = {
            param($lab)
            $isOpen = Get-NetFirewallProfile -PolicyStore ActiveStore | Where-Object { "$($_.Enabled) $($_.DefaultInboundAction)" -ne 'True Block' }
            if ($isOpen -or $lab.Addresses.Count -lt 2) { Stop-Step 'it needs a network on which the firewall is on' }
            if (-not (Test-Blocked $lab (Get-FreePort))) { throw 'A port without a rule was not reported' }
            if (Test-Blocked $lab $lab.ServicePort) { throw 'The port of the rules was reported; is this Wi-Fi?' }
        }
    }
    @{
        Name = 'Load the module automatically'
        Needs = 'Install the package'
        Do = {
            param($lab)
            if (Test-Path $autoloadDirectory) { throw "$autoloadDirectory exists without --autoload-module" }
            $null = Invoke-Target $lab @('install', '--name', $serviceName, '--autoload-module')
            $script = '$null = Get-IscsiServerTarget; (Get-Command Get-IscsiServerTarget).Source'
            $source = Invoke-Program $lab 'powershell.exe' @('-NoProfile', '-ExecutionPolicy', 'Bypass', '-Command', $script) $lab.Folder
            if ("$source".Trim() -ne 'PyIscsiTarget') { throw "A new session uses the module '$source'" }
        }
    }
    @{
        Name = 'Check PATH'
        Needs = 'Install the package'
        Do = {
            param($lab)
            $entries = (Get-MachinePath).Split(';')
            if ($entries -notcontains $programDirectory) { throw "PATH lacks $programDirectory" }
            if (($entries -ne $programDirectory -join ';') -cne $lab.PathBefore) { throw 'The other entries or the type of PATH have changed' }
        }
    }
    @{
        Name = 'Check the permissions and the Mark of the Web'
        Needs = 'Install the package'
        Do = {
            foreach ($path in $dataDirectory, $serviceConfig) { Assert-Private $path }
            $readme = Join-Path $programDirectory 'versions\*\README.txt'
            if ((Get-Item $readme -Stream *).Stream -contains 'Zone.Identifier') { throw 'The installed files are marked as downloaded' }
        }
    }
    @{
        Name = 'Open the web UI'
        Needs = 'Install the package'
        Do = {
            param($lab)
            # Invoke-WebRequest cannot accept a self-signed certificate in Windows PowerShell.
            $fetch = 'import ssl, sys, urllib.request as r; r.urlopen(sys.argv[1], context=ssl._create_unverified_context())'
            $null = Invoke-Program $lab $lab.Python @('-c', $fetch, $lab.Installation.setup_link.Split('#')[0])
        }
    }
)

$upgradeSteps = @(
    @{
        Name = 'Roll back a failed upgrade'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $broken = New-Package $lab '998.0.0' @{ 'cli\service\server' = 'def serve(config, host): return 1' }
            $failure = Get-Failure { Invoke-Program $lab $broken @('install', '--name', $serviceName) }
            if (-not $failure) { throw 'A version that cannot start was installed' }
            $served = Get-ServedVersion $lab
            if ($served -ne $lab.Installation.version) { throw "The service runs version $served" }
            Assert-Served $lab
            $failure
        }
    }
    @{
        Name = 'Upgrade'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $null = Invoke-Program $lab (New-Package $lab '999.0.0') @('install', '--name', $serviceName)
            $served = Get-ServedVersion $lab
            if ($served -ne '999.0.0') { throw "The service runs version $served" }
            $copies = (Get-ChildItem (Join-Path $programDirectory 'versions') -Directory).Name
            if ("$copies" -ne $served) { throw "These versions are installed: $copies" }
            Assert-Served $lab
        }
    }
    @{
        Name = 'Restore the service from a backup'
        Needs = 'Serve a disk with the service'
        Do = {
            param($lab)
            $backups = Join-Path $lab.Work 'backups'
            $null = Invoke-Service $lab @('backup', $backups)
            Stop-Service $serviceName
            $null = Invoke-Program $lab $installedProgram @('restore', $backups, $dataDirectory, '--force', '--yes')
            Start-Service $serviceName  # it must be able to use the files that an administrator has restored
            Assert-Served $lab
        }
    }
    @{
        Name = 'Report a failed start in the Event Log'
        Needs = 'Install the package'
        Do = {
            param($lab)
            Stop-Service $serviceName
            Add-Content $serviceConfig 'misspelled_key = 1'
            $null = Get-Failure { Start-Service $serviceName }
            $logged = Get-WinEvent -FilterHashtable @{ LogName = 'Application'; ProviderName = $serviceName; StartTime = $lab.Started }
            if ("$($logged.Message)" -notmatch 'misspelled_key') { throw 'The event does not give the reason' }
            $bundle, $parts = (Join-Path $lab.Folder 'service-report.zip'), (Join-Path $lab.Work 'report')
            $null = Invoke-Service $lab @('report', '--output', $bundle)
            Expand-Archive $bundle $parts
            $found = Get-ChildItem $parts -Recurse -Include 'log.txt', 'event-log.txt' | Select-String 'misspelled_key' -List
            if (@($found).Count -ne 2) { throw "The support bundle lacks the service's log or its events" }
        }
    }
    @{
        Name = 'Uninstall'
        Needs = 'Install the package'
        Do = {
            param($lab)
            try {
                $data = @(Get-ChildItem $dataDirectory -Recurse -File).FullName
                $null = Invoke-Target $lab @('uninstall')
                $null = Wait-For 'Windows to delete the service' 30 { -not (Get-ProofService) }
                if (Get-NetFirewallRule -DisplayName "$serviceName-*" -ErrorAction SilentlyContinue) { throw 'A firewall rule remains' }
                if (Test-Path $autoloadDirectory) { throw "$autoloadDirectory remains" }
                if ((Get-MachinePath) -cne $lab.PathBefore) { throw 'PATH is not what it was before the installation' }
                if (Test-Path $programDirectory) { throw "$programDirectory remains" }
                $lost = $data | Where-Object { -not (Test-Path -LiteralPath $_) }
                if ($lost) { throw "These files were deleted: $lost" }
            }
            finally { Undo-All $lab -Until 'the installation' }
        }
    }
)
