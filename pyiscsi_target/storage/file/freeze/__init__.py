"""Detects a frozen file system before a write blocks on it. Start with `probe`."""

_hints = None  # until tests/conftest.py no longer patches it
