# Stand-ins for Hyper-V's cmdlets, which send each operation to hyper_v.py at $hypervPort.
#
# The parameters are a subset of those in docset/winserver2022-ps/hyper-v of
# github.com/MicrosoftDocs/windows-powershell-docs. As in the real cmdlets, errors are not terminating.

$sendRequest = {
    param($Port, [string[]] $Words)
    $client = [Net.Sockets.TcpClient]::new('127.0.0.1', $Port)
    try {
        $stream = $client.GetStream()
        $stream.Write([Text.Encoding]::UTF8.GetBytes((ConvertTo-Json $Words -Compress) + "`n"))
        $response = [IO.StreamReader]::new($stream).ReadLine() | ConvertFrom-Json
    }
    finally { $client.Dispose() }
    if ($response.error) { Write-Error $response.error } else { $response.output | Where-Object { $_ } }
}

function Send-Request { & $sendRequest $hypervPort $args }

function Get-VM {
    [CmdletBinding()]
    param([guid] $Id)
    foreach ($machine in Send-Request Get-VM) {
        $machine.PSObject.TypeNames.Insert(0, 'VirtualMachine')
        if (-not $Id -or $Id -eq $machine.Id) { $machine }
    }
}

function Get-VMSnapshot {
    [CmdletBinding()]
    param([Parameter(Mandatory)] [PSTypeName('VirtualMachine')] $VM)
    foreach ($name in Send-Request Get-VMSnapshot $VM.Id) {
        [pscustomobject] @{ PSTypeName = 'VMSnapshot'; Name = $name; VMName = $VM.Name; VMId = $VM.Id; CreationTime = Get-Date }
    }
}

function Set-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, ValueFromPipeline)] [PSTypeName('VirtualMachine')] $VM,
        [ValidateSet('Disabled', 'Production', 'ProductionOnly', 'Standard')] [string] $CheckpointType
    )
    process { Send-Request Set-VM $VM.Id $CheckpointType }
}

function Suspend-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, ValueFromPipeline)] [PSTypeName('VirtualMachine')] $VM)
    process { Send-Request Suspend-VM $VM.Id }
}

function Save-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, ValueFromPipeline)] [PSTypeName('VirtualMachine')] $VM)
    process { Send-Request Save-VM $VM.Id }
}

function Stop-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, ValueFromPipeline)] [PSTypeName('VirtualMachine')] $VM,
        [Parameter(Mandatory)] [switch] $TurnOff  # a guest that has lost its disks may never shut down
    )
    process { if ($PSCmdlet.ShouldProcess($VM.Name)) { Send-Request Stop-VM $VM.Id } }
}

function Start-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory)] [PSTypeName('VirtualMachine')] $VM, [switch] $AsJob)
    if ($AsJob) { Start-ThreadJob $sendRequest -ArgumentList $hypervPort, ('Start-VM', $VM.Id) }
    else { Send-Request Start-VM $VM.Id }
}

function Checkpoint-VM {
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory)] [PSTypeName('VirtualMachine')] $VM, [string] $SnapshotName)
    Send-Request Checkpoint-VM $VM.Id $SnapshotName
}

function Restore-VMSnapshot {
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param([Parameter(Mandatory)] [PSTypeName('VMSnapshot')] $VMSnapshot)
    if ($PSCmdlet.ShouldProcess($VMSnapshot.Name)) { Send-Request Restore-VMSnapshot $VMSnapshot.VMId $VMSnapshot.Name }
}

function Remove-VMSnapshot {
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, ValueFromPipeline)] [PSTypeName('VirtualMachine')] $VM, [string] $Name)
    process { Send-Request Remove-VMSnapshot $VM.Id $Name }
}

# Starts the real program, unless the test supplies the result.
function pyiscsi-target {
    # If it is redirected, Windows PowerShell 5.1 turns each line on standard error into such a record.
    Write-Error 'A note on standard error.' -Category FromStdErr
    $result = Send-Request pyiscsi-target @args
    if ($result) {
        $global:LASTEXITCODE = $result.status
        return $result.lines
    }
    & $program @args 2>&1 | ForEach-Object {
        if ($_ -is [string]) { $_ } else { Write-Error "$_" -Category FromStdErr }
    }
}
