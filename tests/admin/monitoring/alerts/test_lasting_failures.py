"""Alerts for the web UI, its certificate, and failures that are otherwise only logged."""

import asyncio
import errno
import shutil
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from pyiscsi_target.admin.hosting.web_secrets import certificate as certificates
from pyiscsi_target.admin.monitoring.alerts import certificate as certificate_alerts
from pyiscsi_target.admin.monitoring.alerts import logged as logged_alerts
from pyiscsi_target.cli import main
from pyiscsi_target.cli.serve import web_ui
from pyiscsi_target.web import https
from tests.support.servers.live import config_of, serving

HTTPS = {"web": "127.0.0.1:0", "web_https": True, "web_certificate": "own.pem"}


def write_certificate(directory, first_day, last_day):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=test")
    period = now + timedelta(first_day), now + timedelta(last_day)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    pem = serialization.Encoding.PEM
    (directory / "own.pem").write_bytes(
        certificate.sign(key, hashes.SHA256()).public_bytes(pem)
        + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def kinds(live):
    live.app.status.measure(0)
    return [one.kind for one in live.app.alerts.find()]


async def test_certificate_alert_follows_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(certificate_alerts, "CHECK_S", 0.02)
    write_certificate(tmp_path, -90, -1)
    async with serving(config_of(tmp_path, server=HTTPS), tmp_path) as live:
        await live.until(lambda: kinds(live) == ["certificate_invalid"])
        write_certificate(tmp_path, -85, 5)
        await live.until(lambda: kinds(live) == ["certificate_expiring"])
        write_certificate(tmp_path, -1, 5)  # short-lived, and just renewed
        await live.until(lambda: not kinds(live))
        (tmp_path / "own.pem").unlink()
        await live.until(lambda: kinds(live) == ["certificate_invalid"])


@pytest.mark.parametrize(("last_day", "status", "text"), [(-1, 1, "expired"), (5, 0, "expires")])
def test_check_reports_the_expiry_of_a_certificate(tmp_path, last_day, status, text):
    write_certificate(tmp_path, -90, last_day)
    config_of(tmp_path, server=HTTPS)
    done = CliRunner().invoke(main, ["check", str(tmp_path / "config.toml")])
    assert done.exit_code == status, done.output
    assert f"own.pem: {text} on" in done.stderr


@pytest.mark.slow
async def test_web_ui_that_cannot_start_raises_an_alert(tmp_path, monkeypatch):
    monkeypatch.setattr(web_ui, "WEB_RETRY_S", 0)
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", 0) as other:
        port = other.sockets[0].getsockname()[1]
        config = config_of(tmp_path, server={"web": f"127.0.0.1:{port}"})
        async with serving(config, tmp_path) as live:
            assert await web_ui.start_web(config, tmp_path / "config.toml", "kv", False) is None
            assert kinds(live) == ["web_unavailable"]


@pytest.mark.slow
async def test_failed_renewal_raises_an_alert_until_it_succeeds(tmp_path, monkeypatch):
    certificate = certificates.Certificate.choose(tmp_path, None, None)
    certificate.load()
    monkeypatch.setattr(certificates, "RENEWAL", timedelta(days=1000))
    monkeypatch.setattr(https, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(https, "CHECK_TIMEOUT_S", None)
    async with serving(config_of(tmp_path), tmp_path) as live:
        with monkeypatch.context() as patch:
            patch.setattr(certificates, "write_secret", Mock(side_effect=OSError(errno.ENOSPC, "")))
            tls = https.Tls(certificate)
        assert kinds(live) == ["certificate_expiring"]
        await tls.context()
        assert not kinds(live)


@pytest.mark.slow
async def test_copied_state_directory_raises_an_alert(tmp_path):
    original, copy = tmp_path / "original", tmp_path / "copy"
    original.mkdir()
    async with serving(config_of(original), original) as live:
        await live.until(lambda: any(original.rglob("place*")))
    shutil.copytree(original, copy, ignore=shutil.ignore_patterns("control"))
    async with serving(config_of(copy), copy) as live:
        await live.until(lambda: kinds(live) == ["identities_copied"])


def test_remedy_for_a_copy_names_its_config_because_it_would_harm_the_original():
    logged = logged_alerts.LoggedAlerts()
    logged.update([{"event": "identities_copied"}])
    (alert,) = logged.find("copy.toml")
    assert "new-identity --all --config copy.toml" in alert.remedy


def test_web_process_raises_an_alert_only_while_it_keeps_exiting(monkeypatch):
    logged = logged_alerts.LoggedAlerts()
    for _ in range(3):
        assert not [*logged.find("config.toml")]
        logged.update([{"event": "web_ended", "reason": "exit status 1"}])
    assert [one.text for one in logged.find("config.toml")] == [
        "The web UI keeps exiting: exit status 1."
    ]
    later_s = time.monotonic() + 600
    monkeypatch.setattr(logged_alerts, "time", SimpleNamespace(monotonic=lambda: later_s))
    assert not [*logged.find("config.toml")]
