# The trace and the support bundles, which show what the server has received and responded.

function Save-Bundle($Lab) {
    # Save one bundle for each start of the server, whose failed commands are lost when it stops.
    $bundle = Join-Path $Lab.Folder "bundle-$($Lab.Starts).zip"
    if (-not (Test-Path $bundle)) { $null = Invoke-Target $Lab @('report', 'proof.toml', '--output', $bundle) }
}

function Start-TraceProcess($Lab, [string] $UndoName, [string] $FileName, [string[]] $Options = @()) {
    # Start a trace, wait until it has attached to the server, and return the path of its file.
    $trace = Join-Path $Lab.Folder $FileName
    $log = [IO.Path]::ChangeExtension($trace, 'log')
    # Without the launcher, there is only one process to stop.
    $run = @{ FilePath = $Lab.Python; WorkingDirectory = $Lab.Work }
    $run.ArgumentList = @('-m', 'pyiscsi_target', 'trace', 'proof.toml') + $Options
    $process = Start-Process @run -NoNewWindow -PassThru -RedirectStandardOutput $trace -RedirectStandardError $log
    $Lab.Traces[$UndoName] = $process
    Add-Undo $Lab $UndoName {
        param($lab, $name)
        if ($lab.Traces[$name].HasExited) { return }
        Stop-Process -Id $lab.Traces[$name].Id -Force
        Wait-Process -Id $lab.Traces[$name].Id -ErrorAction SilentlyContinue
    }
    $null = Wait-For 'the trace' 60 {
        if ((Get-Content $trace) -match 'trace started|"kind": "start"') { $true }
        elseif ($process.HasExited) { throw "The trace exited: $(Get-LastLine (Get-Content $log))" }
    }
    $trace
}

$traceSteps = @(
    @{
        Name = 'Start a trace'
        Needs = 'Serve disks'
        Do = { param($lab) $null = Start-TraceProcess $lab 'the trace' 'trace.txt' }  # it survives restarts
    }
)
