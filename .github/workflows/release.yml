# NEVER RUN YET. A tag vX.Y.Z publishes the container image, the zip for Windows, the Debian packages
# and the Python package. Nothing is published until all tests have passed and all packages are built.
# PyPI comes last, because it never accepts a version twice.
#
# Attestations are skipped in a private repository, where they need GitHub Enterprise Cloud.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  windows:  # builds and tests the zip that is published
    uses: ./.github/workflows/windows.yml

  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m pip install build twine
      - run: python -m build
      - run: python -m twine check --strict dist/*
      - name: The tag is the version of the package
        env:
          TAG: ${{ github.ref_name }}
        run: test -e "dist/pyiscsi_target-${TAG#v}.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error

  deb:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: mamba-org/setup-micromamba@v3
      - name: Install what generates the unit and the completions
        run: python -m pip install --require-hashes --requirement scripts/deb/wheels.lock
      - run: python -m scripts.deb --wheel dist/*.whl --output deb
      - uses: actions/upload-artifact@v7
        with:
          name: deb
          path: deb
          if-no-files-found: error

  container:
    needs: [tests, windows, build, deb]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: docker/setup-qemu-action@v4
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ secrets.GITHUB_TOKEN }}
      - uses: docker/metadata-action@v6
        id: meta
        with:
          images: ghcr.io/${{ github.repository }}
          tags: |
            type=semver,pattern={{version}}
            type=semver,pattern={{major}}.{{minor}}
      - uses: docker/build-push-action@v7
        id: push
        with:
          context: .
          platforms: linux/amd64,linux/arm64
          push: true
          tags: ${{ steps.meta.outputs.tags }}
          labels: ${{ steps.meta.outputs.labels }}
      - uses: actions/attest-build-provenance@v4
        if: ${{ !github.event.repository.private }}
        with:
          subject-name: ghcr.io/${{ github.repository }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false  # only an organization can have these

  downloads:
    needs: container
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: windows-zip
          path: downloads
      - uses: actions/download-artifact@v8
        with:
          name: deb
          path: downloads
      - uses: actions/attest-build-provenance@v4
        if: ${{ !github.event.repository.private }}
        with:
          subject-path: |
            downloads/*.zip
            downloads/*.deb
      - name: Publish the packages and their checksums
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}
        run: |
          if gh release view "$TAG" >/dev/null; then
            gh release upload "$TAG" --clobber downloads/*
          else
            gh release create "$TAG" --verify-tag --notes "See CHANGELOG.md." downloads/*
          fi

  pypi:
    needs: downloads
    runs-on: ubuntu-24.04
    environment: pypi  # the package index knows this name, and trusts this workflow
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
