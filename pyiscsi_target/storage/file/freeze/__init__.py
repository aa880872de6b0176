"""Detects a frozen file system before a write blocks on it. Start with `probe`."""
