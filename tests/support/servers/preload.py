"""Prepares the process from which `forked.py` forks. Only that process imports this module."""

import gc
import importlib

# What every server imports before it has printed its overview.
for module in ("pyiscsi_target.app", "pyiscsi_target.cli.serve", "rich.console", "rich.table"):
    importlib.import_module(module)

# A server collects garbage when it starts, which would copy every page that it has inherited.
gc.collect()
gc.freeze()
