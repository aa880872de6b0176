# The steps for a single-node failover cluster, with one of the served disks as its witness.

function Get-Holder($Lab, [string] $Name) {
    # Return the reservation holder of a disk, as the server reports it.
    $report = Invoke-Target $Lab @('reservations', 'proof.toml', '--json') | ConvertFrom-Json
    $disk = $report.disks | Where-Object disk -EQ $Name
    $holder = $disk.registrations | Where-Object holder | Select-Object -First 1
    if ($holder) { $holder | Select-Object initiator, key, @{ Name = 'type'; Expression = { $disk.type } } }
}

function Get-ClusterObstacle($Lab) {
    # Return why no cluster has tried to use a served disk, or nothing if one has.
    $witness = $Lab.Results | Where-Object Name -EQ 'Configure the disk witness'
    if ($witness -and $witness.Outcome -ne 'not possible here') { return }
    $first = $Lab.Results | Where-Object { $_.Name -in $clusterSteps.Name -and $_.Outcome -ne 'pass' } | Select-Object -First 1
    if ($first) { "$($first.Name): $($first.Remark.TrimEnd('.') -replace '\s+', ' ')" } else { 'The script was interrupted' }
}

$clusterSteps = @(
    @{
        Name = 'Install Failover Clustering'
        Needs = 'Find the disk'
        Do = {
            param($lab)
            if (Get-Service ClusSvc -ErrorAction SilentlyContinue | Where-Object Status -EQ 'Running') {
                Stop-Step 'this machine is already a cluster node'
            }
            Install-Feature $lab 'Failover-Clustering'
        }
    }
    @{
        Name = 'Let local administrators manage the cluster'
        Needs = 'Install Failover Clustering'
        Do = {
            param($lab)
            $lab.Key = 'HKLM:\SOFTWARE\Microsoft\Windows\CurrentVersion\Policies\System'
            $value = @{ Path = $lab.Key; Name = 'LocalAccountTokenFilterPolicy' }
            $lab.Policy = (Get-ItemProperty @value -ErrorAction SilentlyContinue).LocalAccountTokenFilterPolicy
            if ($lab.Policy -eq 1) { return 'already set' }
            Confirm-Change $lab 'Set LocalAccountTokenFilterPolicy in the registry to 1, and restore it at the end?'
            Add-Undo $lab 'LocalAccountTokenFilterPolicy' {
                param($lab)
                $value = @{ Path = $lab.Key; Name = 'LocalAccountTokenFilterPolicy' }
                if ($null -eq $lab.Policy) { Remove-ItemProperty @value }
                else { Set-ItemProperty @value -Value $lab.Policy }
            }
            $null = New-ItemProperty @value -Value 1 -PropertyType DWord -Force
        }
    }
    @{
        Name = 'Format the witness'
        Needs = 'Find the disk'
        Do = {
            param($lab)
            $disk = Find-OwnDisk $lab 'witness'
            Set-Online $disk
            Initialize-Disk -Number $disk.Number -PartitionStyle GPT
            $null = New-Partition -DiskNumber $disk.Number -UseMaximumSize | Format-Volume -FileSystem NTFS -Confirm:$false
            Set-Disk -Number $disk.Number -IsOffline $true  # clusters validate and add only offline disks
        }
    }
    @{
        Name = 'Validate the storage (Test-Cluster)'
        Needs = 'Let local administrators manage the cluster', 'Format the witness'
        Do = {
            param($lab)
            Assert-English 'Run Test-Cluster manually, and read its report.'  # its categories and warnings are translated
            $name = Join-Path $lab.Folder 'validation'
            $test = @{ Node = $env:COMPUTERNAME; Disk = Find-OwnDisk $lab 'witness'; Include = 'Storage', 'Inventory' }
            $report = Test-Cluster @test -ReportName $name -Force -WarningVariable warnings -WarningAction SilentlyContinue
            $warnings | Out-String | Set-Content (Join-Path $lab.Folder 'validation.txt') -Encoding UTF8
            # Test-Cluster reports a failed test only as a warning.
            $failed = @($warnings | Where-Object { "$_" -match '^\s*Storage - .*reported failure' })
            if ($failed) { throw "$failed See $($report.Name)." }
            "no storage test has failed, but most of them need two nodes; see $($report.Name)"
        }
    }
    @{
        Name = 'Create a single-node cluster'
        Needs = 'Let local administrators manage the cluster'
        Do = {
            param($lab)
            $null = New-Cluster -Name windows-proof -Node $env:COMPUTERNAME -AdministrativeAccessPoint None -NoStorage -Force
            Add-Undo $lab 'the cluster' { Remove-Cluster -Force }
        }
    }
    @{
        Name = 'Configure the disk witness'
        Needs = 'Create a single-node cluster', 'Format the witness'
        Do = {
            param($lab)
            $witness = Get-ClusterAvailableDisk -Disk (Find-OwnDisk $lab 'witness') | Add-ClusterDisk
            if (-not $witness) { throw 'The cluster does not list the witness disk as available' }
            $null = Set-ClusterQuorum -DiskWitness $witness.Name
            $null = Wait-For 'the witness to go online' 60 { "$((Get-ClusterResource $witness.Name).State)" -eq 'Online' }
        }
    }
    @{
        Name = 'The server reports the witness reservation'
        Needs = 'Configure the disk witness'
        Do = {
            param($lab)
            $holder = Get-Holder $lab 'witness'
            if (-not $holder) { throw 'The witness is not reserved' }
            if ($holder.initiator -ne $lab.Initiator) { throw "The witness is reserved by $($holder.initiator)" }
            "$($holder.type), key $($holder.key)"
        }
    }
    @{
        Name = 'An unregistered host cannot write to the witness'
        Needs = 'The server reports the witness reservation'
        Do = {
            param($lab)
            Invoke-Initiator $lab 'refused' 1
        }
    }
    @{
        Name = 'The cluster reclaims a preempted witness'
        Needs = 'The server reports the witness reservation'
        Do = {
            param($lab)
            $took = Invoke-Initiator $lab 'preempt' 1
            $since = Get-Date
            $null = Wait-For 'the cluster to reserve it again' 120 { Get-Holder $lab 'witness' | Where-Object initiator -EQ $lab.Initiator }
            "another host $took; the cluster reclaimed it after $([int] ((Get-Date) - $since).TotalSeconds) s"
        }
    }
    @{
        Name = 'Remove the cluster'
        Needs = 'Create a single-node cluster'
        Do = {
            param($lab)
            $null = Get-ClusterLog -Destination $lab.Folder -UseLocalTime
            Undo-All $lab -Until 'the cluster'
        }
    }
)
