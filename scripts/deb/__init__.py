"""Builds the Debian packages: `python -m scripts.deb`."""
