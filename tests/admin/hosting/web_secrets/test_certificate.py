"""The HTTPS certificate: generation, renewal, and the errors of a user's files."""

import errno
import os
from datetime import timedelta
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives import serialization

from pyiscsi_target.admin.hosting.web_secrets import certificate as module
from pyiscsi_target.admin.hosting.web_secrets.certificate import Certificate
from pyiscsi_target.config.load import ConfigError
from tests.support.frontends.commands import command
from tests.support.servers.live import config_of
from tests.support.system.capabilities import CHOWN, needs


def generated(directory):
    directory.mkdir(exist_ok=True)
    certificate = Certificate.choose(directory, None, None)
    certificate.load()
    return certificate


def test_a_container_keeps_its_certificate_when_the_address_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{Certificate.__module__}.in_container", lambda: True)
    certificate = Certificate.choose(tmp_path, None, None)
    assert certificate.load("192.0.2.1").fingerprint == certificate.load("fe80::1%1").fingerprint
    assert certificate.key_file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("setting", "days"), [("VALIDITY", 20), ("VALIDITY", 0), ("_CLOCK_SKEW", -10)]
)
def test_an_expiring_or_future_certificate_is_renewed_with_its_key(tmp_path, setting, days):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, setting, timedelta(days))
        certificate = generated(tmp_path)
    before, key = certificate.fingerprint(), certificate.key_file.read_bytes()
    assert before != certificate.load().fingerprint == certificate.load().fingerprint
    assert certificate.key_file.read_bytes() == key


def test_a_full_disk_only_postpones_the_renewal(tmp_path, monkeypatch):
    certificate = generated(tmp_path)
    before = certificate.fingerprint()
    monkeypatch.setattr(module, "RENEWAL", timedelta(days=1000))
    monkeypatch.setattr(module, "write_secret", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert certificate.load().fingerprint == before


@needs(CHOWN)
def test_files_that_root_writes_belong_to_the_servers_user(tmp_path):
    os.chown(tmp_path, 12345, 12345)
    assert generated(tmp_path).key_file.stat().st_uid == 12345


@pytest.mark.parametrize("name", ["certificate.pem", "private-key.pem"])
def test_a_damaged_self_signed_file_is_replaced(tmp_path, name):
    certificate = generated(tmp_path)
    before = certificate.fingerprint()
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:100])
    assert certificate.load().fingerprint != before


@pytest.mark.slow
async def test_check_names_an_unusable_certificate_or_key_and_changes_neither(tmp_path):
    own, other = generated(tmp_path / "own"), generated(tmp_path / "other")
    encrypted, both = tmp_path / "encrypted.pem", tmp_path / "both.pem"
    encrypted.write_bytes(
        serialization.load_pem_private_key(own.key_file.read_bytes(), None).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"passphrase"),
        )
    )
    both.write_bytes(own.key_file.read_bytes() + own.file.read_bytes())
    before = own.fingerprint()
    for file, key, culprit in [
        (own.file, own.key_file, None),
        (both, None, None),
        (own.file, None, own.file),
        (own.file, other.key_file, other.key_file),
        (own.file, encrypted, encrypted),
        (own.key_file, own.file, own.key_file),
        (own.file, tmp_path / "missing", tmp_path / "missing"),
    ]:
        server = {"web_https": True, "web_certificate": file}
        config_of(tmp_path, server=server | ({"web_private_key": key} if key else {}))
        result = await command("check", tmp_path / "config.toml")
        assert (result.exit_code == 0) == (culprit is None), result.output
        assert culprit is None or f"{culprit}: " in result.output
    assert own.fingerprint() == before


@pytest.mark.parametrize("key", ["web_certificate", "web_private_key"])
def test_certificate_keys_without_effect_are_rejected(tmp_path, key):
    with pytest.raises(ConfigError, match=key):
        config_of(tmp_path, server={key: "file.pem"})
