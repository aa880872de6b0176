# The steps that `run` executes on each guest. This script has not been run yet.
param(
    [ValidateSet('prepare', 'connect', 'validate')] [string] $Step,
    [int] $Number,
    [string] $Target
)

$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$addresses = @{ node1 = '10.9.9.1'; node2 = '10.9.9.2' }

if ($Step -eq 'prepare') {
    # A workgroup cluster needs host names that both nodes resolve, a common DNS suffix, and remote
    # access for local administrators.
    $lan = Get-NetAdapter | Where-Object MacAddress -EQ "52-54-00-00-02-0$Number"
    $null = New-NetIPAddress -InterfaceIndex $lan.ifIndex -IPAddress $addresses["node$Number"] -PrefixLength 24
    $hosts = foreach ($name in $addresses.Keys) { "$($addresses[$name]) $name $name.lab.example" }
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
}

if ($Step -eq 'connect') {
    $null = New-IscsiTargetPortal -TargetPortalAddress 10.0.10.2  # the machine that runs QEMU
    $null = Connect-IscsiTarget -NodeAddress $Target -IsPersistent $true
    Start-Sleep 5
    if ($Number -ne 1) { return }
    foreach ($disk in Get-Disk | Where-Object BusType -EQ 'iSCSI') {
        Set-Disk -Number $disk.Number -IsOffline $false
        Set-Disk -Number $disk.Number -IsReadOnly $false
        Initialize-Disk -Number $disk.Number -PartitionStyle GPT
        $null = New-Partition -DiskNumber $disk.Number -UseMaximumSize | Format-Volume -FileSystem NTFS -Confirm:$false
        Set-Disk -Number $disk.Number -IsOffline $true  # Test-Cluster tests only offline disks
    }
}

if ($Step -eq 'validate') {
    $null = New-Item -ItemType Directory results -Force
    $report = Test-Cluster -Node node1, node2 -Include Storage, Inventory -ReportName results\validation
    $text = [Net.WebUtility]::HtmlDecode((Get-Content $report.FullName -Raw))
    $failed = [regex]::Matches($text, 'Failed').Count
    "The report has the word 'Failed' $failed times."
    if ($failed) { exit 1 }
}
