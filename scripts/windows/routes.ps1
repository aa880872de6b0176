# The steps that compare the I/O routes. Their figures show whether "inline" can become the default.

# Inline comes first, because it uses threads until the shadow copy service has stopped again.
$ioRoutes = 'inline', 'threads'
$routeWorkloads = [ordered] @{
    '4 KiB read, QD 32' = '-b4K', '-o32', '-r', '-w0', '-Su'
    '4 KiB write, QD 32' = '-b4K', '-o32', '-r', '-w100', '-Su'
    '4 KiB write, QD 1' = '-b4K', '-o1', '-r', '-w100', '-Su'
    'log' = '-b4K', '-o1', '-w100', '-Sh'
    'OLTP' = '-b8K', '-o32', '-r', '-w30', '-Sh'
}

function Use-Route($Lab, [string] $Route) {
    # Select a route, and wait until it is in use. The shadow copy service stops after 3 idle minutes.
    Set-Setting $Lab disk data "io_route=$Route"
    foreach ($try in 1..24) {
        $status = Get-DataStatus $Lab
        if ($status.io_route -eq $Route) { return }
        Start-Sleep -Seconds 10
    }
    Stop-Step "the route '$Route' is not available: $($status.io_fallbacks)"
}

function Measure-Iops($Lab, [string[]] $Options) {
    $Options += '-t1', '-W1', '-d5', '-Rxml', (Join-Path $Lab.Drive 'routes.bin')
    $result = ([xml] (Invoke-Program $Lab $Lab.DiskSpd $Options)).Results.TimeSpan
    [int] ([double] $result.Thread.Target.IOCount / [double] $result.TestTimeSeconds)
}

function Start-Background($Lab, [string] $Name, [string] $Program, [string[]] $Arguments) {
    $output, $log = (Join-Path $Lab.Folder "$Name.txt"), (Join-Path $Lab.Work "$Name.log")
    $run = @{ FilePath = $Program; WorkingDirectory = $Lab.Work; ArgumentList = $Arguments | ForEach-Object { '"' + $_ + '"' } }
    $process = Start-Process @run -NoNewWindow -PassThru -RedirectStandardOutput $output -RedirectStandardError $log
    $null = $process.Handle  # without it, Windows PowerShell forgets the exit status
    @{ Name = $Name; Process = $process; Output = $output; Log = $log }
}

function Receive-Background($Job) {
    # Return the output of a program that has ended. Throws if it has failed.
    if ($Job.Process.ExitCode -ne 0) { throw "$($Job.Name) failed: $(Get-LastLine (Get-Content $Job.Log))" }
    Get-Content $Job.Output -Raw
}

function New-ShadowCopy($Lab) {
    $arguments = @{ Volume = [IO.Path]::GetPathRoot($Lab.Work); Context = 'ClientAccessible' }
    $created = Invoke-CimMethod -ClassName Win32_ShadowCopy -MethodName Create -Arguments $arguments
    if ($created.ReturnValue) { Stop-Step "Windows cannot create a shadow copy (code $($created.ReturnValue))" }
    $Lab.ShadowId = $created.ShadowID
    Add-Undo $Lab 'the shadow copy' {
        param($lab)
        Get-CimInstance Win32_ShadowCopy | Where-Object ID -EQ $lab.ShadowId | Remove-CimInstance
    }
}

function Measure-ShadowCopy($Lab, [string] $Route) {
    # Writes wait for the frozen volume on any route. Pings wait only if the whole server does.
    $seconds = 45
    $options = '-b4K', '-o1', '-t1', '-r', '-w100', '-Su', '-W0', "-d$seconds", '-L', '-Rxml', (Join-Path $Lab.Drive 'routes.bin')
    $probe = (Join-Path $PSScriptRoot 'initiator.py'), 'pings', "iscsi://127.0.0.1:$($Lab.Port)/$target/0"
    $marker = New-Item (Join-Path $Lab.Work 'keep-pinging') -ItemType File
    $pings = $load = $null
    try {
        $pings = Start-Background $Lab "shadow-$Route-pings" $Lab.Python $probe
        $null = Wait-For 'the first ping' 60 { $pings.Process.HasExited -or (Get-Content $pings.Output) -match 'started' }
        $end = (Get-Date).AddSeconds($seconds)
        $load = Start-Background $Lab "shadow-$Route-writes" $Lab.DiskSpd $options
        Start-Sleep -Seconds 2
        New-ShadowCopy $Lab
        $isCovered = (Get-Date) -lt $end
        Undo-All $Lab 'the shadow copy'
    }
    finally {
        Remove-Item $marker
        foreach ($job in $pings, $load) {
            if ($job) { Wait-Process -Id $job.Process.Id -Timeout 120 -ErrorAction SilentlyContinue }
        }
    }
    if (-not $isCovered) { Stop-Step "the shadow copy took longer than the $seconds s of writes" }
    $slowest = ([xml] (Receive-Background $load)).Results.TimeSpan.Latency.Bucket[-1].TotalMilliseconds
    $ping = Get-LastLine ((Receive-Background $pings) -split "`n")
    "${Route}: slowest write $([int] [double] $slowest) ms, slowest ping $ping"
}

function Measure-Reads($Lab) {
    $options = '-b8K', '-o1', '-t1', '-r', '-w0', '-Su', '-W1', '-d10', '-L', '-Rxml', (Join-Path $Lab.Drive 'routes.bin')
    $result = ([xml] (Invoke-Program $Lab $Lab.DiskSpd $options)).Results.TimeSpan
    $iops = [int] ([double] $result.Thread.Target.IOCount / [double] $result.TestTimeSeconds)
    "$iops IOPS, slowest $([int] [double] $result.Latency.Bucket[-1].TotalMilliseconds) ms"
}

function Measure-ReadsDuringCopy($Lab, [string] $Route) {
    # The server flushes a copy in the background, and Windows may lock the image's file meanwhile.
    $alone = Measure-Reads $Lab
    $file = Join-Path $Lab.Drive 'copy.dat'
    $copy = Start-Background $Lab "copy-$Route" $Lab.DiskSpd '-c1G', '-b1M', '-o8', '-w100', '-Su', '-W0', '-d15', $file
    try { $during = Measure-Reads $Lab }
    finally { Wait-Process -Id $copy.Process.Id -Timeout 120 -ErrorAction SilentlyContinue }
    $null = Receive-Background $copy
    Remove-Item $file
    "${Route}: alone $alone; during a copy $during"
}

$routeSteps = @(
    @{
        Name = 'Compare the I/O routes'
        Needs = 'Benchmark with DISKSPD'
        Do = {
            param($lab)
            $iops = @{}
            try {
                foreach ($route in $ioRoutes) {
                    Use-Route $lab $route
                    $hash = Write-Data $lab 'routes.bin'
                    Reset-Cache $lab
                    Compare-Data $lab 'routes.bin' $hash
                    foreach ($name in $routeWorkloads.Keys) { $iops["$route $name"] = Measure-Iops $lab $routeWorkloads[$name] }
                }
            }
            finally { Set-Setting $lab disk data 'io_route=auto' }
            foreach ($name in $routeWorkloads.Keys) {
                '{0}: {1} IOPS inline, {2} with threads' -f $name, $iops["inline $name"], $iops["threads $name"]
            }
        }
    }
    @{
        Name = 'Measure reads during a copy'
        Needs = 'Compare the I/O routes'
        Do = {
            param($lab)
            try {
                foreach ($route in $ioRoutes) {
                    Use-Route $lab $route
                    Measure-ReadsDuringCopy $lab $route
                }
            }
            finally { Set-Setting $lab disk data 'io_route=auto' }
        }
    }
    @{
        Name = 'Compare the I/O routes during a shadow copy'
        Needs = 'Compare the I/O routes'
        Do = {
            param($lab)
            $volume = [IO.Path]::GetPathRoot($lab.Work)
            Confirm-Change $lab "Create and delete two shadow copies of ${volume}? Windows may delete older ones to make room."
            try {
                foreach ($route in $ioRoutes) {
                    Use-Route $lab $route
                    Measure-ShadowCopy $lab $route
                }
            }
            finally { Set-Setting $lab disk data 'io_route=auto' }
        }
    }
)
