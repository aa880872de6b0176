# `pyiscsi-target install --autoload-module` copies this directory to
# Program Files\WindowsPowerShell\Modules\IscsiTarget, which PowerShell searches before Microsoft's modules.

$module = Join-Path $PSScriptRoot '../../../pyiscsi-target/PyIscsiTarget/PyIscsiTarget.psd1'
if (-not (Test-Path -LiteralPath $module)) {
    throw "pyiscsi-target is not installed. To use Microsoft's cmdlets, delete $PSScriptRoot."
}
Import-Module $module -Global
