"""Fake block devices."""

import pytest

from tests.support.system.fake_devices import FakeDevices


@pytest.fixture
def devices(tmp_path, monkeypatch):
    return FakeDevices(tmp_path, monkeypatch)
