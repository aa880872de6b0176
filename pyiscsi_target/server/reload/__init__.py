"""Reloading the config of a running server: planning the changes, and applying them."""
