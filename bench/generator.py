"""Former name, which `bench.backup` still imports."""

# ruff: noqa: F401
from bench.load_generator import Connection
