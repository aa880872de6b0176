"""Make `CliRunner` behave the same in all versions of click, and like a terminal."""

from functools import partialmethod
from inspect import signature

import pytest
from click.testing import CliRunner, Result

if "mix_stderr" in signature(CliRunner).parameters:  # before click 8.2
    CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
    Result.output = property(lambda result: result.stdout + result.stderr)


@pytest.fixture(autouse=True)
def _in_a_terminal(monkeypatch):
    """Print the notices that only a terminal gets."""
    monkeypatch.setattr("pyiscsi_target.cli.common.output._is_watched", lambda: True)
