"""Make `CliRunner` behave like a terminal."""

import pytest


@pytest.fixture(autouse=True)
def _in_a_terminal(monkeypatch):
    """Print the notices that only a terminal gets."""
    monkeypatch.setattr("pyiscsi_target.cli.common.output._is_watched", lambda: True)
