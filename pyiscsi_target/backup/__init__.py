"""Backups: writing, verifying, pruning and restoring them."""
