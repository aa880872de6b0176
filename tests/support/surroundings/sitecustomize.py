"""Python imports this at the start of each child process, because it is on `PYTHONPATH`."""

from fixed_machine import patch_modules

patch_modules()
