import pytest

from tests.support.storage.backups import Lab


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)
