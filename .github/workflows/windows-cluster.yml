# NEVER RUN YET. Test-Cluster with two Windows guests, started manually. It takes about two hours.
name: Windows cluster (two guests)

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  validate:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Install QEMU, and allow it to use KVM
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends \
            curl openssh-client ovmf p7zip-full qemu-system-x86 qemu-utils socat sshpass xorriso
          sudo chmod 666 /dev/kvm
      - name: Free space for the guests, because a runner guarantees only 14 GB
        run: |
          sudo rm -rf /opt/hostedtoolcache/CodeQL /usr/local/.ghcup /usr/local/lib/android /usr/share/dotnet /usr/share/swift
          df -h "$RUNNER_TEMP"
      - run: pip install .
      - run: exec scripts/windows/two-nodes/run "$RUNNER_TEMP/cluster"  # so that it receives a cancellation
      # Only the reports: an uploaded disk of a guest would distribute Windows.
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: cluster
          path: ${{ runner.temp }}/cluster/results
