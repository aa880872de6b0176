"""Former name, which `bench.backup` still imports."""

# ruff: noqa: F401
from bench.sampling import Figure, RunOptions, measure
