"""Finding librados and librbd, and connecting."""

import base64
import ctypes
import logging
import struct
from unittest.mock import Mock

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.ceph import calls, library

_AES256K = 2  # a cephx key type


def load(monkeypatch, *names):
    """Load libraries that have only these functions."""
    monkeypatch.setattr(ctypes, "CDLL", lambda name: Mock(spec=names))
    calls.libraries.__wrapped__()


def test_missing_library_error_names_the_package(monkeypatch):
    missing = Mock(side_effect=OSError("librados.so.2: cannot open shared object file"))
    monkeypatch.setattr(ctypes, "CDLL", missing)
    with pytest.raises(StorageError, match="install the package librbd1"):
        calls.libraries.__wrapped__()


def test_too_old_librbd_is_rejected_and_an_old_one_gets_a_warning(monkeypatch, caplog):
    needed = set(calls.CALLS)
    with pytest.raises(StorageError, match=r"too old; install 16\.2\.7 or newer"):
        load(monkeypatch, *needed - {"rados_blocklist_add"})
    with caplog.at_level(logging.WARNING):
        load(monkeypatch, *needed, calls.SINCE_16_2_7)
        assert not caplog.records
        load(monkeypatch, *needed)
    assert [record.message for record in caplog.records] == ["old_librbd"]


def test_a_key_of_a_new_type_needs_a_new_librbd(ceph, tmp_path):
    keyring, conf = tmp_path / "keyring", tmp_path / "ceph.conf"
    key = base64.b64encode(struct.pack("<HIIH32s", _AES256K, 1, 0, 32, bytes(range(32)))).decode()
    keyring.write_text(f"[client.iscsi]\n\tkey = {key}\n", encoding="utf-8")
    text = ceph.conf.read_text(encoding="utf-8")
    settings = f"auth_client_required = cephx\nkeyring = {keyring}"
    conf.write_text(text.replace("[mon]", f"{settings}\n[mon]"), encoding="utf-8")
    with pytest.raises(StorageError, match="this librbd cannot read the key") as raised:
        library.Cluster(conf, "iscsi")
    assert key not in str(raised.value)
