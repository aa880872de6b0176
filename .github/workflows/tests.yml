# NEVER RUN YET on GitHub. `make test` and `.ci/run` have run elsewhere, and the container tests have
# run with buildah instead of Docker.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:  # by release.yml

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}  # in a release, github.workflow is the same for all called workflows
  cancel-in-progress: true

jobs:
  linux:
    name: Ubuntu as an ordinary user
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the version comes from the history
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make test

  all:
    name: Debian as root, checks and all tests except the exhaustive ones
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - run: .github/in-debian .ci/run

  docker:
    name: The container image, with Docker
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make dev && scripts/install-test-tools
      - run: .venv/bin/python -m pytest --require-tools tests/container/test_image.py
        env:
          PYISCSI_TEST_ENGINE: docker
      - name: Both Compose files start a healthy server
        run: |
          sudo chown 1000:1000 configs
          for file in compose.yaml examples/docker/compose.yaml; do
            docker compose --file "$file" up --detach --wait --wait-timeout 120
            docker compose --file "$file" down --volumes
          done
