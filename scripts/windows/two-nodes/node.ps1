# The steps that `run` executes on each guest. They have run only with mock cmdlets.
param(
    [ValidateSet('prepare', 'restarted', 'connect', 'validate', 'shutdown')] [string] $Step,
    [int] $Number,
    [string] $Portal,
    [string] $Target
)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$addresses = @{ node1 = '10.9.9.1'; node2 = '10.9.9.2' }
$validationFailed = 3  # `run` takes any other exit status for tests that did not run

function Wait-SharedDisks {
    # The disks appear some time after the login.
    foreach ($try in 1..60) {
        Update-HostStorageCache
        $disks = @(Get-Disk | Where-Object BusType -EQ 'iSCSI')
        if ($disks.Count -eq 2) { return $disks }
        Start-Sleep -Seconds 1
    }
    throw "Windows found $($disks.Count) of the 2 shared disks"
}

if ($Step -eq 'prepare') {
    # A workgroup cluster needs host names that both nodes resolve, a common DNS suffix, and remote
    # access for local administrators.
    $lan = Get-NetAdapter | Where-Object MacAddress -EQ "52-54-00-00-02-0$Number"
    $null = New-NetIPAddress -InterfaceIndex $lan.ifIndex -IPAddress $addresses["node$Number"] -PrefixLength 24
    $hosts = foreach ($name in $addresses.Keys) { "$($addresses[$name]) $name.lab.example $name" }
    $hosts | Add-Content "$env:SystemRoot\System32\drivers\etc\hosts"
    $parameters = 'HKLM:\SYSTEM\CurrentControlSet\Services\Tcpip\Parameters'
    Set-ItemProperty $parameters -Name 'NV Domain' -Value 'lab.example'
    $system = 'HKLM:\SOFTWARE\Microsoft\Windows\CurrentVersion\Policies\System'
    $null = New-ItemProperty $system -Name LocalAccountTokenFilterPolicy -Value 1 -PropertyType DWord -Force
    Set-Item WSMan:\localhost\Client\TrustedHosts -Value '*' -Force
    $null = Install-WindowsFeature Failover-Clustering -IncludeManagementTools
    Set-Service MSiSCSI -StartupType Automatic
    Rename-Computer "node$Number" -Force
    shutdown.exe /r /t 5  # delayed, so that the SSH command can return
    exit $LASTEXITCODE
}

if ($Step -eq 'restarted') {
    if ($env:COMPUTERNAME -ne "node$Number") { throw 'The new name is not in effect yet' }
    if ("$((Get-WindowsFeature Failover-Clustering).InstallState)" -ne 'Installed') { throw 'Failover Clustering is not installed yet' }
}

if ($Step -eq 'connect') {
    Start-Service MSiSCSI
    $null = New-IscsiTargetPortal -TargetPortalAddress $Portal
    $null = Connect-IscsiTarget -NodeAddress $Target -IsPersistent $true
    foreach ($disk in Wait-SharedDisks) {
        if ($Number -eq 1) {
            Set-Disk -Number $disk.Number -IsOffline $false
            Set-Disk -Number $disk.Number -IsReadOnly $false
            Initialize-Disk -Number $disk.Number -PartitionStyle GPT
            $null = New-Partition -DiskNumber $disk.Number -UseMaximumSize | Format-Volume -FileSystem NTFS -Confirm:$false
        }
        Set-Disk -Number $disk.Number -IsOffline $true  # Test-Cluster tests only offline disks
    }
}

if ($Step -eq 'validate') {
    $results = (New-Item -ItemType Directory results -Force).FullName
    $test = @{ Node = 'node1', 'node2'; Include = 'Storage'; ReportName = Join-Path $results 'validation' }
    $report = Test-Cluster @test -Force -WarningVariable warnings
    # Test-Cluster succeeds even if a test fails, or if it finds no disk to test.
    if ("$warnings" -match 'reported failure|HadFailures|NotApproved') { exit $validationFailed }
    $text = (Get-Content $report.FullName -Raw) -replace '<[^>]*>', ' ' -replace '(&nbsp;|\s)+', ' '
    foreach ($name in 'Validate SCSI-3 Persistent Reservation', 'Validate Disk Failover') {
        if ($text -match "$name Failed") { exit $validationFailed }
        if ($text -notmatch "$name Success") { throw "The report does not show that '$name' has succeeded" }
    }
}

if ($Step -eq 'shutdown') {
    shutdown.exe /s /t 5  # delayed, so that the SSH command can return
    exit $LASTEXITCODE
}
