# NEVER RUN YET. Runs tests/windows, and then tests the zip with Microsoft's initiator, a single-node
# failover cluster, the installer and its firewall rules, a disk in the root of a drive, and a lab
# that the PowerShell module builds and tears down twice.
#
# The first run finds out what these machines allow: look at the reports, not only at the colour.
# A runner cannot restart, so the run fails if Failover Clustering needs a restart. In that case, set
# the repository variable WINDOWS_NO_CLUSTER to true, and test clusters with windows-cluster.yml.
name: Windows

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:  # by release.yml

permissions:
  contents: read

concurrency:
  group: windows-${{ github.ref }}  # in a release, github.workflow is the same for all called workflows
  cancel-in-progress: true

jobs:
  test:
    name: tests/windows
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: pip install --editable . hypothesis pytest pytest-asyncio pytest-timeout
      - run: python -m pytest --confcutdir tests/windows tests/windows  # the fixtures for all tests need Linux

  zip:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the version comes from the history
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v3
      - run: make windows-zip
      - uses: actions/upload-artifact@v7
        with:
          name: windows-zip
          path: dist
          if-no-files-found: error

  prove:
    name: ${{ matrix.system }}
    needs: zip
    runs-on: ${{ matrix.system }}
    timeout-minutes: 100
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2022, windows-2025]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: windows-zip
          path: dist
      - name: Prove it
        # Windows PowerShell: Microsoft has not tested its modules for iSCSI and clusters with `pwsh`.
        shell: powershell
        timeout-minutes: 90  # a lost disk can block a cmdlet for ever
        env:
          NO_CLUSTER: ${{ vars.WINDOWS_NO_CLUSTER }}
        run: scripts\prove-windows.ps1 dist\*.zip -Yes -Folder "$env:RUNNER_TEMP\proof" -NoCluster:($env:NO_CLUSTER -eq 'true')
      - name: Show the report
        if: always()
        shell: pwsh  # which writes UTF-8
        run: Get-Content "$env:RUNNER_TEMP\proof\report.md" | Add-Content $env:GITHUB_STEP_SUMMARY
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: proof-${{ matrix.system }}
          path: ${{ runner.temp }}/proof
          if-no-files-found: error
