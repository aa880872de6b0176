"""CHAP files: content, permissions, and errors that never show a secret."""

import os

import pytest

from pyiscsi_target.client import Credentials, read_chap_file

ONE_WAY = 'name = "node-a"\nsecret = "node to target"\n'
MUTUAL = ONE_WAY + 'target_name = "cluster"\ntarget_secret = "target to node"\n'


def private(path, content):
    path.write_text(content)
    path.chmod(0o600)
    return path


def test_one_way_credentials_are_read(tmp_path):
    credentials = read_chap_file(private(tmp_path / "chap.toml", ONE_WAY))
    assert credentials == Credentials("node-a", b"node to target")


def test_mutual_credentials_are_read_and_hidden_in_repr(tmp_path):
    credentials = read_chap_file(str(private(tmp_path / "chap.toml", MUTUAL)))
    assert credentials == Credentials("node-a", b"node to target", "cluster", b"target to node")
    assert "to target" not in repr(credentials)
    assert "to node" not in repr(credentials)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o610, 0o644])
def test_file_that_others_can_access_is_rejected(tmp_path, mode):
    path = private(tmp_path / "chap.toml", ONE_WAY)
    path.chmod(mode)
    with pytest.raises(ValueError, match=rf"mode 0{mode:o}\); run chmod 600"):
        read_chap_file(path)


def test_missing_file_is_an_error(tmp_path):
    with pytest.raises(ValueError, match="none: No such file"):
        read_chap_file(tmp_path / "none")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("Hidden words", "is not TOML"),
        ('name = "Hidden', "is not TOML"),
        ('name = "x"', "secret must be a non-empty string"),
        ('secret = "Hidden words"', "name must be a non-empty string"),
        ('name = ""\nsecret = "Hidden words"', "name must be a non-empty string"),
        ('name = "x"\nsecret = 12', "secret must be a non-empty string"),
        (ONE_WAY + 'target_name = "Hidden"', "target_secret must be a non-empty string"),
        (ONE_WAY + 'target_secret = "Hidden"', "target_name must be a non-empty string"),
        (ONE_WAY + 'password = "Hidden"', "unknown key password"),
        (MUTUAL.replace("target to node", "node to target"), "must differ"),
        (ONE_WAY + "#" * 5000, "longer than 4096 bytes"),
        ("name = " + "[" * 4000, "is not TOML"),
    ],
)
def test_invalid_file_is_rejected_without_showing_its_content(tmp_path, content, message):
    path = private(tmp_path / "chap.toml", content)
    with pytest.raises(ValueError, match=message) as raised:
        read_chap_file(path)
    assert "Hidden" not in str(raised.value)
    assert "node to" not in str(raised.value)
    assert raised.value.__cause__ is None


def test_fifo_is_rejected_without_blocking(tmp_path):
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(ValueError, match="Not a regular file"):
        read_chap_file(tmp_path / "pipe")


def test_file_that_is_not_utf_8_is_rejected(tmp_path):
    path = private(tmp_path / "chap.toml", "")
    path.write_bytes(b'name = "\xff"')
    with pytest.raises(ValueError, match="is not UTF-8 text"):
        read_chap_file(path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_written_by_windows_tools_is_read(tmp_path, encoding):
    path = tmp_path / "chap.toml"
    path.write_bytes('name = "node"\r\nsecret = "geheimnis-größe"\r\n\r\n'.encode(encoding))
    path.chmod(0o600)
    credentials = read_chap_file(path)
    assert (credentials.name, credentials.secret) == ("node", "geheimnis-größe".encode())
