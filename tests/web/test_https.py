"""HTTPS, the setup link and the `web` command, with a real listener or a server process."""

import asyncio
import json
import socket
import zipfile
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

from pyiscsi_target.admin.hosting.web_secrets import certificate as certificates
from pyiscsi_target.admin.hosting.web_secrets.certificate import Certificate
from pyiscsi_target.cli.report import parts
from pyiscsi_target.config.editing.create import create_appliance_config
from pyiscsi_target.web import https, listener
from tests.support.frontends.commands import fails, succeeds
from tests.support.frontends.https import PASSWORD, TIMEOUT_S, WebClient, web_url
from tests.support.servers.server import ROOT, Server, Setup, events, serve_command, serving
from tests.support.system.network import ip, network_namespace
from tests.support.system.process import child

DISKS = {"data": {"path": "data.img", "size": "1 MiB"}}
HTTPS = {"web": "127.0.0.1:0", "web_https": True}
LINK = r"(https://[^\s\"]+#setup=([\w-]+))"


async def no_content(scope, receive, send):
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})


@asynccontextmanager
async def listening(certificate):
    """Yield a client of an HTTPS listener, and its address."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        task = asyncio.create_task(listener.serve(no_content, server, https.Tls(certificate)))
        host, port = server.getsockname()
        yield WebClient(f"https://{host}:{port}/", certificate.file), (host, port)
        assert task.cancel(), task.exception()
        await asyncio.wait([task])


@pytest.mark.slow
async def test_a_running_listener_renews_its_certificate(tmp_path, monkeypatch):
    certificate = Certificate.choose(tmp_path, None, None)
    async with listening(certificate) as (client, _):
        before = await asyncio.to_thread(client.fingerprint)
        with monkeypatch.context() as patch:
            patch.setattr(https, "CHECK_INTERVAL_S", 0)
            patch.setattr(https, "CHECK_TIMEOUT_S", None)
            patch.setattr(certificates, "RENEWAL", timedelta(days=1000))
            with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
                await asyncio.to_thread(client.fingerprint)  # it trusts only the old one
        assert before != await asyncio.to_thread(client.fingerprint) == certificate.fingerprint()


async def test_a_replaced_certificate_is_used_once_its_key_matches(tmp_path, monkeypatch):
    monkeypatch.setattr(https, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(https, "CHECK_TIMEOUT_S", None)
    old, new = (Certificate(tmp_path / f"{it}.crt", tmp_path / f"{it}.key", True) for it in "ab")
    fingerprints = [one.load().fingerprint for one in (old, new)]
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes(old.file.read_bytes() + new.file.read_bytes())
    async with listening(Certificate(old.file, old.key_file)) as (client, _):
        client.certificate = trusted
        new.file.replace(old.file)
        assert await asyncio.to_thread(client.fingerprint) == fingerprints[0]
        new.key_file.replace(old.key_file)
        assert await asyncio.to_thread(client.fingerprint) == fingerprints[1]


@pytest.mark.parametrize("sent", [b"", b"\x16\x03", b"\x16" + b"garbage" * 9])
async def test_unfinished_handshakes_count_towards_the_connection_limit(
    tmp_path, monkeypatch, sent
):
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(listener, "PATIENCE_S", 3600)
    async with listening(Certificate.choose(tmp_path, None, None)) as (client, address):
        with ExitStack() as stack:
            stalled = [
                stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(3)
            ]
            for one in stalled:
                one.sendall(sent)
            assert await asyncio.to_thread(client.status, "/") == 204
            with suppress(ConnectionResetError):
                while data := await asyncio.to_thread(stalled[0].recv, 100):
                    assert data.startswith(b"\x15")  # a TLS alert


@pytest.mark.slow
async def test_connection_limit_closes_a_connection_that_sent_a_malformed_request(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(listener, "PATIENCE_S", 3600)
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 3600)
    async with listening(Certificate.choose(tmp_path, None, None)) as (client, address):
        with ExitStack() as stack:
            malformed = stack.enter_context(await asyncio.to_thread(client.send_malformed_request))
            stack.enter_context(socket.create_connection(address, TIMEOUT_S))
            assert await asyncio.to_thread(client.status, "/") == 204
            malformed.settimeout(TIMEOUT_S)
            assert await asyncio.to_thread(malformed.recv, 100) == b""
    assert "an HTTP connection failed" not in caplog.messages


async def test_bug_in_one_connection_does_not_end_the_listener(tmp_path, monkeypatch, caplog):
    async with listening(Certificate.choose(tmp_path, None, None)) as (client, _):
        with monkeypatch.context() as patch:
            patch.setattr(https.Tls, "context", None)
            with pytest.raises(OSError):  # noqa: PT011 - a reset or an unexpected end
                await asyncio.to_thread(client.status, "/")
        assert await asyncio.to_thread(client.status, "/") == 204
    assert "an HTTP connection failed" in caplog.messages


@pytest.mark.parametrize("in_container", [False, True])
def test_new_address_reissues_the_certificate_except_in_a_container(
    tmp_path, monkeypatch, in_container
):
    monkeypatch.setattr(certificates, "in_container", lambda: in_container)
    certificate = Certificate.choose(tmp_path, None, None)
    hosts = "192.0.2.1", "192.0.2.1", "192.0.2.2"
    first, again, moved = (certificate.load(host).fingerprint for host in hosts)
    assert (again == first, moved == first) == (True, in_container)


def test_unusable_certificate_files_are_reported_with_a_remedy(tmp_path):
    own, issuer = (Certificate(tmp_path / f"{it}.crt", tmp_path / f"{it}.key", True) for it in "ab")
    own.load()
    issuer.load()
    parsed, file = x509.load_pem_x509_certificate(own.file.read_bytes()), tmp_path / "exported"
    encryption = serialization.BestAvailableEncryption(b"secret")
    for content, remedy in (
        (parsed.public_bytes(serialization.Encoding.DER), "openssl x509 -inform der"),
        (pkcs12.serialize_key_and_certificates(None, None, parsed, None, encryption), "pkcs12"),
        (issuer.file.read_bytes() + own.file.read_bytes(), "wrong order"),
        (issuer.file.read_bytes(), "is not a usable key"),
    ):
        file.write_bytes(content)
        with pytest.raises(certificates.CertificateError, match=remedy):
            Certificate(file, own.key_file).load()


def started(stack, config):
    """Start a server, and return it and a client of its web UI."""
    process = stack.enter_context(child(serve_command(config), merge=True))
    url = web_url(Server(process, []))
    return process, WebClient(url, config.with_suffix(".state") / "web" / "certificate.pem")


@pytest.mark.exhaustive
async def test_a_new_server_logs_its_link_until_it_has_a_password(tmp_path, monkeypatch):
    config = tmp_path / "config.toml"
    create_appliance_config(config, portals=["127.0.0.1:0"], web="127.0.0.1:0")
    with ExitStack() as stack:
        first, client = started(stack, config)
        replaced, fingerprint = first.wait_for_line(LINK)[2], client.fingerprint()
        assert fingerprint in first.output
        first.kill()

        second = stack.enter_context(child([*serve_command(config), "--log-format", "json"]))
        link = json.loads(second.wait_for_line(LINK).string)["url"]
        client.url = link.partition("#")[0]
        assert client.status("/api/sign-in", {"password": PASSWORD, "setup": replaced}) == 403
        assert "#setup" not in json.dumps(client.json("/api/events"))
        monkeypatch.setattr(parts, "journal", lambda: second.output.splitlines())
        await succeeds("report", config, "--output", tmp_path / "report.zip")
        with zipfile.ZipFile(tmp_path / "report.zip") as bundle:
            log = bundle.read("log.txt").decode()
        assert "setup_link" in log
        assert link.partition("=")[2] not in log
        client.set_up(link)
        second.stop()

        third, again = started(stack, config)
        again.token = client.token
        assert again.status("/api/actions") == 200
        assert again.fingerprint() == fingerprint
        third.stop()
    assert not third.matches("#setup=")
    tokens = [file.read_text() for file in (tmp_path / "config.state" / "web").glob("*token")]
    output = first.output + second.output + third.output
    assert not [secret for secret in (PASSWORD, client.token, *tokens) if secret in output]


@pytest.mark.exhaustive
async def test_the_command_prints_the_link_and_resets_the_password(tmp_path):
    config, secrets = tmp_path / "config.toml", tmp_path / "state" / "web"
    with serving(Setup(DISKS, server=HTTPS), tmp_path) as server:
        client = WebClient(web_url(server), secrets / "certificate.pem")
        printed = await succeeds("web", config, "--setup")
        assert client.fingerprint() in printed.stderr
        client.set_up(printed.stdout)
        assert "--reset-password" in await fails("web", config, "--setup", status=1)
        assert client.status("/api/sign-in", {"password": "incorrect"}) == 403

        await succeeds("backup", config, tmp_path / "backups")
        backed_up = [it.read_bytes() for it in (tmp_path / "backups").rglob("*") if it.is_file()]
        assert not [
            it for it in secrets.iterdir() if any(it.read_bytes() in one for one in backed_up)
        ]

        with client.open("/api/stream") as stream:
            assert stream.readline().startswith(b"event: ")
            link = (await succeeds("web", config, "--reset-password")).stdout
            stream.read()  # the sign-in has ended, and so must its stream
        assert client.status("/api/actions") == 401
        client.set_up(link)
        assert client.status("/api/actions") == 200
    assert not server.process.matches("#setup=|level=error")  # it has a target
    assert [it["peer"] for it in events(server.process, "sign_in_failed")] == ["127.0.0.1"]
    await succeeds("web", config, "--reset-password")  # the server has stopped
    assert not (secrets / "password.json").exists()


@pytest.mark.slow
def test_an_unusable_certificate_disables_the_web_ui_but_not_the_disks(tmp_path):
    setup = Setup(DISKS, server={**HTTPS, "web_certificate": "missing.pem"})
    with serving(setup, tmp_path) as server:
        server.process.wait_for_line(r"event=no_web .*missing\.pem")
        assert server.process.running
    assert not events(server.process, "web")


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("metrics_port", [9860, 9861])
def test_plain_http_serves_only_local_readers_and_public_metrics(tmp_path, metrics_port):
    server = {"web": "0.0.0.0:9860", "web_https": True, "metrics": f"0.0.0.0:{metrics_port}"}
    with network_namespace():
        ip("address add 192.0.2.1/24 dev lo")
        with serving(Setup(DISKS, server=server), tmp_path, source=ROOT) as running:
            assert web_url(running) == "https://192.0.2.1:9860/"
            secrets = tmp_path / "state" / "web"
            secure = WebClient(web_url(running), secrets / "certificate.pem")
            assert secure.status("/api/status", Host="localhost") == 401
            secure.token = (secrets / "token").read_text()
            plain = WebClient("http://192.0.2.1:9860/", token=secure.token)
            assert (secure.status("/api/status"), plain.status("/api/status")) == (200, 403)
            with plain.open("/") as response:
                assert response.getheader("Location") == secure.url
            assert WebClient(f"http://192.0.2.1:{metrics_port}/").status("/metrics") == 200
            assert WebClient("http://127.0.0.1:9860/").status("/api/status") == 200
