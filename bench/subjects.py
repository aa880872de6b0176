"""Former name, which `bench.backup` still imports."""

# ruff: noqa: F401
from bench.targets import TargetUnderTest as Subject
from bench.targets import filled_image
