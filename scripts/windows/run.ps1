# Runs the steps of prove-windows.ps1, undoes what they have changed, and writes the report.
#
# A step is a table: Name, Needs (the names of steps that must have passed), and Do, a script block
# that gets the lab. It fails if it throws. What it returns is a remark for the report.

$impossible = 'not possible here: '

function New-Lab([string] $Zip, [string] $Folder, [switch] $Yes, [string] $DiskSpd) {
    # The state that the steps share.
    @{
        Zip = $Zip
        Folder = $Folder
        # The name is short, because the package's longest path must stay below 260 characters.
        Work = Join-Path ([IO.Path]::GetTempPath()) ('proof-' + [guid]::NewGuid().ToString('N').Substring(0, 6))
        Yes = [bool] $Yes
        DiskSpd = $DiskSpd
        Started = Get-Date
        Results = New-Object Collections.ArrayList
        Undo = New-Object Collections.ArrayList
        Traces = @{}  # their processes, by the name of their undo
        AwaitingRestart = New-Object Collections.ArrayList  # names of Windows features
    }
}

function Test-Passed($Lab, [string] $Name) {
    [bool] ($Lab.Results | Where-Object { $_.Name -eq $Name -and $_.Outcome -eq 'pass' })
}

function Stop-Step([string] $Why) {
    # Skip a step that cannot run on this machine.
    throw ($impossible + $Why)
}

function Assert-English([string] $Consequence) {
    # Skip a step whose result depends on text that Windows translates.
    $language = Get-UICulture
    if ($language.TwoLetterISOLanguageName -ne 'en') {
        Stop-Step "not checked, because the display language is $($language.Name) instead of English. $Consequence"
    }
}

function Invoke-Step($Lab, $Step) {
    Write-Host "$($Step.Name) ... " -NoNewline
    $started = Get-Date
    $outcome, $remark = 'pass', ''
    $missing = @($Step.Needs | Where-Object { $_ -and -not (Test-Passed $Lab $_) })
    try {
        if ($missing) { Stop-Step "it needs the step '$($missing[0])', which did not pass" }
        $remark = (@(& $Step.Do $Lab) | Where-Object { $_ }) -join '; '
    }
    catch {
        $text = $_.Exception.Message
        if ($text.StartsWith($impossible)) {
            $outcome, $remark = 'not possible here', $text.Substring($impossible.Length)
        }
        else {
            $outcome, $remark = 'fail', $text
            Add-Content (Join-Path $Lab.Folder 'errors.txt') "$($Step.Name)`r`n$($_ | Out-String)$($_.ScriptStackTrace)`r`n"
        }
    }
    $seconds = [int] ((Get-Date) - $started).TotalSeconds
    $null = $Lab.Results.Add([pscustomobject] @{
        Name = $Step.Name; Outcome = $outcome; Remark = $remark; Seconds = $seconds
    })
    Write-Host $outcome
    if ($outcome -ne 'pass') { Write-Host "    $remark" }
}

function Confirm-Change($Lab, [string] $Question) {
    # Ask before Windows itself is changed. Ends the step if the answer is no.
    if ($Lab.Yes) { return }
    Write-Host ''
    if ((Read-Host "    $Question [y/N]") -notmatch '^\s*y') { Stop-Step 'you did not allow it' }
}

function Add-Undo($Lab, [string] $Name, [scriptblock] $Do) {
    # Remember how to undo a change. The last change is undone first. $Do gets the lab and the name. A
    # text that it returns is a remark for the report.
    $Lab.Undo.Insert(0, @{ Name = $Name; Do = $Do })
}

function Add-UndoResult($Lab, $Undo, [string] $Outcome, [string] $Remark) {
    $null = $Lab.Results.Add([pscustomobject] @{
        Name = "Undo: $($Undo.Name)"; Outcome = $Outcome; Remark = $Remark; Seconds = 0
    })
}

function Undo-All($Lab, [string] $Until) {
    # Undo all changes, or those since (and with) the one that is called $Until.
    while ($Lab.Undo.Count) {
        $undo = $Lab.Undo[0]
        $Lab.Undo.RemoveAt(0)
        try {
            $remark = @(& $undo.Do $Lab $undo.Name) | Where-Object { $_ -is [string] }
            if ($remark) { Add-UndoResult $Lab $undo 'pass' $remark }
        }
        catch { Add-UndoResult $Lab $undo 'fail' "$($_.Exception.Message.TrimEnd('.')). Undo this manually." }
        if ($undo.Name -eq $Until) { return }
    }
}

function Remove-Tree([string] $Path) {
    # Delete a file or a folder, given by its full path. A junction, a symbolic link or a mounted folder
    # is removed without being entered, which `Remove-Item -Recurse` does not ensure in Windows PowerShell.
    $attributes = [IO.File]::GetAttributes($Path)
    $isLink = $attributes.HasFlag([IO.FileAttributes]::ReparsePoint)
    if ($attributes.HasFlag([IO.FileAttributes]::ReadOnly) -and -not $isLink) {
        [IO.File]::SetAttributes($Path, [IO.FileAttributes]::Normal)
    }
    if (-not $attributes.HasFlag([IO.FileAttributes]::Directory)) {
        [IO.File]::Delete($Path)
        return
    }
    if (-not $isLink) {
        foreach ($entry in [IO.Directory]::GetFileSystemEntries($Path)) { Remove-Tree $entry }
    }
    [IO.Directory]::Delete($Path)
}

function Request-Restart($Lab, [string] $Feature) {
    $null = $Lab.AwaitingRestart.Add($Feature)
    Stop-Step 'Windows must be restarted first'
}

function Install-Feature($Lab, [string] $Name) {
    # Install a feature of Windows Server, and remove it at the end. Returns a remark if it is there.
    if (-not $Lab.IsServer) { Stop-Step "only Windows Server has $Name" }
    $state = "$((Get-WindowsFeature $Name).InstallState)"
    if ($state -eq 'Installed') { return 'already installed' }
    if ($state -in 'InstallPending', 'UninstallPending') { Request-Restart $Lab $Name }
    Confirm-Change $Lab "Install the Windows feature ${Name}? It will be removed at the end, unless it needs a restart."
    $result = Install-WindowsFeature $Name -IncludeManagementTools
    if ("$($result.RestartNeeded)" -ne 'No') {
        # The next run needs it.
        Add-Undo $Lab $Name { param($lab, $name) "It stays installed. To remove it after your last run: Uninstall-WindowsFeature $name" }
        Request-Restart $Lab $Name
    }
    Add-Undo $Lab $Name {
        param($lab, $name)
        $removed = Uninstall-WindowsFeature $name -IncludeManagementTools
        if ("$($removed.RestartNeeded)" -ne 'No') { 'The feature will be removed at the next restart.' }
    }
}

function Get-Failure([scriptblock] $Attempt) {
    # Return the message of the error that $Attempt throws, or nothing if it succeeds.
    try { $null = & $Attempt }
    catch { $_.Exception.Message }
}

function Wait-For([string] $What, [int] $Seconds, [scriptblock] $Condition) {
    # Return the first value of $Condition that is true. Throws after the given time.
    foreach ($try in 1..$Seconds) {
        $value = & $Condition
        if ($value) { return $value }
        Start-Sleep -Seconds 1
    }
    throw "Timed out after $Seconds s waiting for $What"
}

function Write-Report($Lab, [string] $LastLine) {
    $Lab.Results | ConvertTo-Json | Set-Content (Join-Path $Lab.Folder 'results.json') -Encoding UTF8
    $lines = @('# Windows and pyiscsi-target', '', $Lab.Machine, '', '| step | result | |', '| --- | --- | --- |')
    foreach ($one in $Lab.Results) {
        $remark = $one.Remark -replace '\s+', ' ' -replace '\|', '\|'
        $lines += "| $($one.Name) | $($one.Outcome) | $remark |"
    }
    $count = @{}
    foreach ($one in $Lab.Results) { $count[$one.Outcome] += 1 }
    $sum = ('pass', 'fail', 'not possible here' | ForEach-Object { "$([int] $count[$_]) $_" }) -join ', '
    $summary = @($sum)
    if ($Lab.AwaitingRestart.Count) {
        $summary += "Restart Windows, and run this script again to test $($Lab.AwaitingRestart -join ' and ')."
    }
    $summary += $LastLine
    foreach ($line in $summary) { $lines += @('', $line) }
    $lines | Set-Content (Join-Path $Lab.Folder 'report.md') -Encoding UTF8
    Write-Host ''
    Write-Host "The results are in $($Lab.Folder)"
    foreach ($line in $summary) { Write-Host $line }
}
