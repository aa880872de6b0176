"""What Apprise sends, and why it fails. Messages go only to loopback servers of the test."""

import json
import socket
import socketserver
import time

import pytest

from pyiscsi_target.admin.monitoring.delivery import ALL, TEST, Delivery, Entry, Severity, reason_of
from pyiscsi_target.config.editing.notification_settings import url_of
from pyiscsi_target.config.tables.notifications import parse_url
from tests.support.servers.recipients import Http, Smtp, receiving, self_signed

pytestmark = pytest.mark.exhaustive

HOSTILE = [Entry("<!channel> @all [a](b) *c* was denied.", Severity.FAILURE)]


def send(url, entries=TEST):
    delivery = Delivery()
    delivery.web_url = lambda: "https://nas:9860/"
    return reason_of(delivery.to_recipient(parse_url(url), {ALL: entries}))


def email(server, **fields):
    addresses = {"sender": "iscsi@lab.example", "recipient": ("a@lab.example",)}
    return url_of("email", {"server": "127.0.0.1", "port": server.port, **addresses, **fields})


def test_a_webhook_gets_its_exact_url_and_the_released_format():
    path = "/a//hook/?key=%2541&b=1&b=2&flag&c=x+y"
    with receiving() as hook:
        assert not send(f"http://127.0.0.1:{hook.port}{path}", HOSTILE)
        assert not send(f"json://127.0.0.1:{hook.port}/?-key=%2541")
    assert hook.paths == [path, "/?key=%2541"]
    alert, test = map(json.loads, hook.messages)
    assert alert.keys() == {"version", "title", "message", "attachments", "type"}
    assert alert["message"] == f"{HOSTILE[0].text}\n\nWeb UI: https://nas:9860/"
    assert (alert["type"], test["type"]) == ("failure", "info")


def test_chat_services_get_their_own_format_without_markup():
    with receiving() as hook:
        url = f"http://127.0.0.1:{hook.port}"
        assert not send(url_of("slack", {"url": f"{url}/hooks/a"}), HOSTILE)
        assert not send(url_of("discord", {"url": f"{url}/b?wait=true"}), HOSTILE * 20 + TEST * 99)
        assert not send(url_of("gotify", {"server": f"{url}/push", "password": "token"}), HOSTILE)
    assert hook.paths == ["/hooks/a", "/b?wait=true", "/push/message"]
    slack, discord, gotify = map(json.loads, hook.messages)
    assert slack.keys() == {"text"}
    assert not any(markup in slack["text"] for markup in ("<!", "@all", "]("))
    assert discord.keys() == {"content", "allowed_mentions"}
    assert discord["allowed_mentions"] == {"parse": []}
    assert r"\[a\](b) \*c\*" in discord["content"]
    assert gotify["message"].startswith(HOSTILE[0].text)


def test_a_teams_title_is_escaped(tmp_path):
    with receiving() as hook:
        hook.socket = self_signed(tmp_path).wrap_socket(hook.socket, server_side=True)
        assert not send(f"workflows://127.0.0.1:{hook.port}/abc/def?verify=no", HOSTILE)
    title, body = json.loads(hook.messages[0])["attachments"][0]["content"]["body"]
    for block in (title, body):
        assert r"\<!channel\> @all \[a\](b) \*c\*" in block["text"]
    assert body["wrap"]


def test_a_slow_webhook_has_not_failed():
    class Slow(Http):
        def do_POST(self):
            time.sleep(5)  # Apprise gives up after 4 s by default
            super().do_POST()

    with receiving(Slow) as hook:
        assert not send(f"http://127.0.0.1:{hook.port}/")


def test_a_webhook_that_does_not_respond_is_reported_as_such(monkeypatch):
    monkeypatch.setattr(f"{Delivery.__module__}.TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert "did not respond" in send(f"http://127.0.0.1:{silent.getsockname()[1]}/")


def test_a_password_need_not_be_ascii(tmp_path):
    with receiving(Smtp) as mail:
        mail.tls = self_signed(tmp_path)
        assert not send(email(mail, user="me", password="grün", verify="no"))
    assert mail.logins == [("me", "grün")]


def test_each_mailbox_gets_one_copy():
    with receiving(Smtp) as mail:
        url = email(mail, security="none", recipient=("a@lab.example", "b@lab.example"))
        assert not send(f"{url}&cc=c@lab.example&bcc=a@lab.example")
    assert sorted(one[:4] for one in mail.messages) == ["To a", "To b", "To c"]


def test_addresses_that_apprise_misreads_are_used_as_entered():
    recipients = ("o'neil@lab.example", "r&d+x@lab.example", "root@nas")
    with receiving(Smtp) as mail:
        url = email(mail, security="none", sender="o'brien@lab.example", recipient=recipients)
        assert not send(url)
    for address, message in zip(recipients, mail.messages, strict=True):
        assert message.startswith(f"To {address}")


def test_addresses_without_a_domain_are_delivered():
    with receiving(Smtp) as mail:
        assert not send(email(mail, security="none", sender="iscsi@hv01", recipient=("root@nas",)))
    (message,) = mail.messages
    assert message.startswith("To root@nas")
    assert mail.senders == ["iscsi@hv01"]


def test_the_wrong_kind_of_tls_is_named():
    class AwaitsHandshake(socketserver.StreamRequestHandler):
        def handle(self):
            self.rfile.read()

    with receiving(Smtp) as plain, receiving(AwaitsHandshake) as implicit:
        assert "set the security to STARTTLS" in send(email(plain, security="tls"))
        assert "does not support encryption" in send(email(plain, security="starttls"))
        assert "set the security to TLS" in send(email(implicit, security="starttls"))
