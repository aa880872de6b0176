# NEVER RUN YET on GitHub. `make test-all` has run elsewhere.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    name: All tests, including the exhaustive ones
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the version and the release tests need the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: .github/in-debian make test-all

  newest:
    name: The newest dependencies, beyond their upper bounds
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Remove the upper bounds
        run: sed -i -E 's/,<[0-9.]+"/"/' pyproject.toml
      - run: make dev && .venv/bin/python -m pip list
      - run: make test
      - name: The slow tests of the code that uses the bounded libraries
        run: make test ARGS="-m 'slow and not external' tests/admin/monitoring tests/config tests/web"
