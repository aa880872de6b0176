# The step that reports what Windows sends after it has reconnected with a mounted volume.
#
# The server takes a read of block 0 as the sign that a stale host has started afresh, and a READ
# CAPACITY too if the ISID has the random format. Windows is protected only if it sends no such sign
# before its first write.

function Read-Reconnect([string] $Trace) {
    # Return the first login and the commands up to its first write, or nothing until that has arrived.
    $lines = "$(Get-Content $Trace -Raw)" -split "`n" | Select-Object -SkipLast 1  # the last may be incomplete
    $login, $commands = $null, @()
    foreach ($line in $lines) {
        $record = ConvertFrom-Json $line
        if (-not $login) {
            if ($record.kind -eq 'login' -and $record.details.isid) { $login = $record }
        }
        elseif ($record.kind -eq 'dropped') { throw 'The trace has dropped records; see reconnect.jsonl' }
        elseif ($record.kind -eq 'command' -and $record.address -eq $login.address) {
            $commands += $record
            if ($record.request -like 'WRITE*' -and $record.result -eq 'GOOD') {
                return @{ Isid = $login.details.isid; Commands = $commands }
            }
        }
    }
}

function Format-Reconnect($Reconnect) {
    $commands = $Reconnect.Commands
    $firstBlock = $commands | Where-Object { $_.request -like 'READ(*' -and $_.details.lba -eq 0 }
    $capacity = $commands | Where-Object request -Like '*READ CAPACITY*'
    "ISID $($Reconnect.Isid)"
    "block 0 read before the first write: $(if ($firstBlock) { 'yes' } else { 'no' })"
    "capacity read before the first write: $(if ($capacity) { 'yes' } else { 'no' })"
    "commands: $(($commands.request | Select-Object -Unique) -join ', ')"
}

$reconnectSteps = @(
    @{
        Name = 'Report the commands after a reconnect'
        Needs = 'Format with NTFS'
        Do = {
            param($lab)
            Open-Volume $lab
            # The main trace omits successful reads and writes, and can miss the login after a restart.
            $undo = 'the trace of the reconnect'
            $trace = Start-TraceProcess $lab $undo 'reconnect.jsonl' @('--all', '--json', '--disk', 'data')
            try {
                $null = Invoke-Target $lab @('fault', 'drop', 'proof.toml')
                $null = Write-Data $lab 'reconnected.bin' 64KB
                Write-VolumeCache -DriveLetter $lab.Letter
                Format-Reconnect (Wait-For 'a write after the reconnect' 60 { Read-Reconnect $trace })
            }
            finally { Undo-All $lab -Until $undo }
        }
    }
)
