"""The administrator password, the setup link and sign-ins, through the web application."""

import asyncio
import errno
import re
import threading
import time
from unittest.mock import Mock

import pytest

from pyiscsi_target.admin.hosting.web_secrets import password
from pyiscsi_target.admin.hosting.web_secrets.password import PasswordHash
from pyiscsi_target.config.load import load_config
from pyiscsi_target.web import throttle
from pyiscsi_target.web.access import ACCOUNT, ANONYMOUS_BODY_MAX, SIGN_IN
from pyiscsi_target.web.app import PAGE
from pyiscsi_target.web.client import client_address
from tests.support.frontends.web_api import ADMIN, PATH, TOKEN, serving_web_api

PASSWORD, OTHER = "correct horse battery", "another long password"
STRANGER = "198.51.100.9"
REMOTE = {"client": "192.0.2.7", "scheme": "https", "host": "nas.example:9860"}
PROXIED = {"client": "127.0.0.1", "scheme": "http", "x_forwarded_for": "192.0.2.7"}


@pytest.fixture
async def page(tmp_path, monkeypatch):
    monkeypatch.setattr(password, "SCRYPT_COST", {"n": 2, "r": 1, "p": 1})
    monkeypatch.setattr(throttle, "DELAY_MAX_S", 0.001)
    async with serving_web_api(tmp_path) as page:
        yield page


async def remote(page, path, body=None, token="", **options):
    return await page.ask(path, body, **{**REMOTE, "authorization": f"Bearer {token}", **options})


def setup_token(page):
    return page.passwords.new_setup_link("").removeprefix("#setup=")


async def set_up(page):
    """Set the first password, and return the response."""
    status, report = await remote(page, SIGN_IN, {"password": PASSWORD, "setup": setup_token(page)})
    assert status == 200, report
    return report


async def attempt(page, text=PASSWORD, device="", **options):
    return (await remote(page, SIGN_IN, {"password": text, "device": device}, **options))[0]


async def sign_in(page):
    return (await remote(page, SIGN_IN, {"password": PASSWORD}))[1]["token"]


async def is_admin(page, token):
    return {200: True, 401: False}[(await remote(page, PATH, token=token))[0]]


def advance_clock(monkeypatch, seconds):
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + seconds)


def routes_of(page):
    """Return the method and an example path of every route, including hidden ones."""

    def walk(routes):
        for route in routes:
            yield from ((method, route.path) for method in getattr(route, "methods", None) or ())
            if router := getattr(route, "original_router", None):  # as of FastAPI's lazy includes
                yield from walk(router.routes)

    documented = page.app.openapi()["paths"]
    found = set(walk(page.app.routes))
    assert found > {(method.upper(), path) for path in documented for method in documented[path]}
    return {(method, re.sub(r"\{.*?\}", "1", path)) for method, path in found}


@pytest.mark.slow
async def test_every_route_but_sign_in_denies_remote_requests_without_credentials(page):
    ended = (await set_up(page))["token"]
    page.passwords.sign_out(ended)
    routes = routes_of(page) - {("GET", SIGN_IN), ("POST", SIGN_IN)}
    assert {("GET", "/metrics"), ("GET", "/api/openapi.json"), ("POST", PATH)} <= routes
    clients = (REMOTE, {**REMOTE, "host": "localhost"}, {**PROXIED, "host": "localhost"})
    for method, path in routes:
        for client in clients:
            for token in ("", ended):
                status, _ = await remote(page, path, {}, token, method=method, **client)
                assert status == 401, (method, path, client)
    assert all(re.fullmatch(r"/|.*\.(html|js|css|svg)", path) for path in PAGE)


@pytest.mark.slow
async def test_the_read_token_changes_nothing_but_faults(page):
    allowed = {
        path
        for method, path in routes_of(page)
        if method not in ("GET", "HEAD")
        and (await remote(page, path, {}, TOKEN, method=method))[0] != 401
    }
    faults = {"/api/faults", "/api/faults/1", "/api/sessions", "/api/corrupt", "/api/demo"}
    assert allowed == {*faults, SIGN_IN}


@pytest.mark.slow
async def test_a_setup_link_sets_the_password_once(page):
    token = setup_token(page)
    assert (await remote(page, SIGN_IN, {"password": "too short", "setup": token}))[0] == 400
    requests = [remote(page, SIGN_IN, {"password": it, "setup": token}) for it in (PASSWORD, OTHER)]
    statuses = [status for status, _ in await asyncio.gather(*requests)]
    assert sorted(statuses) == [200, 403]
    assert [await attempt(page, text) for text in (PASSWORD, OTHER)] == statuses
    page.passwords.remove_password()
    assert (await remote(page, SIGN_IN, {"password": PASSWORD, "setup": token}))[0] == 403


@pytest.mark.slow
async def test_a_replaced_or_expired_setup_link_fails(page, monkeypatch):
    replaced, token = setup_token(page), setup_token(page)
    for wrong in (replaced, "", ADMIN):
        assert (await remote(page, SIGN_IN, {"password": PASSWORD, "setup": wrong}))[0] == 403
    advance_clock(monkeypatch, password.SETUP_LINK_S)
    assert (await remote(page, SIGN_IN, {"password": PASSWORD, "setup": token}))[0] == 403
    assert not page.passwords.has_password()


@pytest.mark.slow
async def test_a_damaged_password_file_admits_nobody_and_does_not_reopen_the_setup(page):
    token = (await set_up(page))["token"]
    (page.state_dir / "web" / "password.json").write_bytes(b"\xff{")
    assert not await is_admin(page, token)
    assert await attempt(page) == 403
    assert (await remote(page, SIGN_IN, {"password": OTHER, "setup": setup_token(page)}))[0] == 403


@pytest.mark.slow
@pytest.mark.parametrize("text", ["\ud800" + OTHER, "\0" + OTHER, OTHER.ljust(256, "é")])
async def test_unusual_passwords_work(page, text):
    assert (await remote(page, SIGN_IN, {"password": text, "setup": setup_token(page)}))[0] == 200
    assert await attempt(page, text.replace("é", "e\u0301"), device="é.é") == 200
    assert await attempt(page, text[:-1] + "x") == 403


@pytest.mark.slow
async def test_invalid_requests_are_rejected_without_quoting_the_password(page):
    status, error = await remote(page, SIGN_IN, {"password": [PASSWORD]})
    assert (status, PASSWORD in str(error)) == (422, False)
    assert await attempt(page, "x" * ANONYMOUS_BODY_MAX) == 413
    assert await attempt(page, content_type="text/plain") == 415
    assert await attempt(page, origin="https://nas.example:8443") == 403


@pytest.mark.slow
async def test_passwords_and_chap_secrets_travel_only_over_https_or_loopback(page):
    await set_up(page)
    https = {"x_forwarded_proto": "https"}
    for connection, is_secure in [
        (REMOTE, True),
        ({"client": "127.0.0.1", "scheme": "http", "host": "localhost:9860"}, True),
        ({**PROXIED, **https}, True),
        ({**PROXIED, "origin": "https://nas.example:9860"}, True),
        ({"scheme": "http"}, False),
        ({"scheme": "http", "host": "localhost", **https}, False),  # a forged header
        ({"scheme": "http", "client": "127.0.0.1"}, False),  # DNS rebinding
        (PROXIED, False),
        ({**PROXIED, **https, "origin": "http://nas.example:9860"}, False),
        ({"x_forwarded_proto": "http"}, False),  # only the hop from the proxy is encrypted
    ]:
        assert await attempt(page, **connection) == (200 if is_secure else 403), connection
        done = await page.do(await page.preview("password"), **{**REMOTE, **connection})
        (target,) = load_config(page.config).targets.values()
        secret = target.chap[0].secret.path.read_text().strip()
        assert done["password"]["secret"] == (secret if is_secure else None)
    change = {"password": PASSWORD, "new_password": OTHER}
    assert (await remote(page, f"{ACCOUNT}/password", change, ADMIN, scheme="http"))[0] == 403


@pytest.mark.slow
async def test_a_sign_in_survives_a_restart_and_then_expires(page, monkeypatch):
    token = (await set_up(page))["token"]
    page.restart()
    assert await is_admin(page, token)
    assert not await is_admin(page, token + "x")
    advance_clock(monkeypatch, password.SIGN_IN_S)
    assert not await is_admin(page, token)


@pytest.mark.slow
async def test_signing_in_and_out_works_on_a_full_disk(page, monkeypatch):
    earlier = (await set_up(page))["token"]
    monkeypatch.setattr(password, "write_secret", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    token = await sign_in(page)
    await remote(page, f"{ACCOUNT}/sign-ins", token=earlier, method="DELETE")
    assert [await is_admin(page, it) for it in (earlier, token)] == [False, True]
    page.restart()
    assert not await is_admin(page, earlier)


@pytest.mark.slow
async def test_secrets_are_stored_only_as_private_hashes(page):
    link = setup_token(page)
    stored = (page.state_dir / "web" / "setup-link.json").read_text()
    token = (await set_up(page))["token"]
    for file in (page.state_dir / "web").iterdir():
        assert file.stat().st_mode & 0o077 == 0
        stored += file.read_text()
    assert not [it for it in (link, PASSWORD, token.partition(".")[2]) if it in stored]


async def test_signing_out_ends_one_sign_in_or_all(page):
    await set_up(page)
    tokens = [await sign_in(page) for _ in range(3)]
    await remote(page, f"{ACCOUNT}/sign-ins", token=tokens[0], method="DELETE")
    assert [await is_admin(page, token) for token in tokens] == [False, True, True]
    await remote(page, f"{ACCOUNT}/sign-ins?everywhere=true", token=tokens[1], method="DELETE")
    assert [await is_admin(page, token) for token in (*tokens, ADMIN)] == [False] * 3 + [True]


async def test_changing_the_password_requires_the_old_one_and_ends_all_sign_ins(page):
    tokens = [(await set_up(page))["token"], await sign_in(page)]
    path = f"{ACCOUNT}/password"
    assert (await remote(page, path, {"password": OTHER, "new_password": OTHER}, tokens[0]))[
        0
    ] == 403
    _, new = await remote(page, path, {"password": PASSWORD, "new_password": OTHER}, tokens[0])
    assert [await is_admin(page, it) for it in (*tokens, new["token"])] == [False, False, True]
    assert [await attempt(page, text) for text in (PASSWORD, OTHER)] == [403, 200]


@pytest.mark.slow
async def test_failures_delay_only_their_own_source(page, monkeypatch):
    device = (await set_up(page))["device"]
    for name in ("FIRST_DELAY_S", "DELAY_MAX_S"):
        monkeypatch.setattr(throttle, name, 3600)
    for number in range(throttle.FREE_FAILURES):
        assert await attempt(page, OTHER, client=f"2001:db8::{number}") == 403
    waiting = [
        asyncio.create_task(attempt(page, device="forged.device", client="2001:db8::99"))
        for _ in range(throttle.WAITING_MAX + 1)
    ]
    assert await next(asyncio.as_completed(waiting)) == 429
    assert await attempt(page) == 200
    assert await attempt(page, device=device, client="2001:db8::99") == 200
    assert sum(task.cancel() for task in waiting) == throttle.WAITING_MAX
    await asyncio.wait(waiting)


@pytest.mark.slow
async def test_several_failing_sources_cannot_fill_the_queue_for_a_new_one(page, monkeypatch):
    await set_up(page)
    for name, value in {
        "FREE_FAILURES": 1,
        "FIRST_DELAY_S": 3600,
        "DELAY_MAX_S": 3600,
        "WAITING_MAX_IN_ALL": 4,
    }.items():
        monkeypatch.setattr(throttle, name, value)
    strangers = [f"198.51.100.{number}" for number in range(4)]
    assert {await attempt(page, OTHER, client=one) for one in strangers} == {403}
    waiting = [asyncio.create_task(attempt(page, OTHER, client=one)) for one in strangers]
    assert await next(asyncio.as_completed(waiting)) == 429
    assert await attempt(page) == 200
    assert sum(task.cancel() for task in waiting) == 3
    await asyncio.wait(waiting)


@pytest.mark.slow
async def test_typo_does_not_put_the_administrator_behind_parallel_guesses(page, monkeypatch):
    await set_up(page)
    for name in ("FIRST_DELAY_S", "DELAY_MAX_S"):
        monkeypatch.setattr(throttle, name, 3600)
    strangers = ["198.51.100.1", "198.51.100.2"]
    for client in strangers * throttle.FREE_FAILURES:
        assert await attempt(page, OTHER, client=client) == 403
    guesses = strangers * throttle.WAITING_MAX
    waiting = [asyncio.create_task(attempt(page, OTHER, client=one)) for one in guesses]
    assert await next(asyncio.as_completed(waiting)) == 429
    assert [await attempt(page, text) for text in (OTHER, OTHER, PASSWORD)] == [403, 403, 200]
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)


@pytest.mark.slow
async def test_chap_secret_is_shown_again_only_for_the_password_over_https(page):
    token, path = (await set_up(page))["token"], f"{ACCOUNT}/chap-secret"
    request = {"target": next(iter(load_config(page.config).targets)), "password": PASSWORD}
    assert (await remote(page, path, request, token))[0] == 400  # it has none yet
    for _ in range(2):
        new = (await page.do(await page.preview("password")))["password"]
    expected = {"user": new["user"], "secret": new["secret"]}
    expected["secrets"] = [{"initiator": None, **expected}]
    assert await remote(page, path, request, token) == (200, expected)
    assert (await remote(page, path, {**request, "password": OTHER}, token))[0] == 403
    assert (await remote(page, path, request, token, scheme="http"))[0] == 403
    assert (await remote(page, path, request, TOKEN))[0] == 401


async def test_each_nodes_own_chap_secret_is_shown_with_its_name(page):
    token, target = (await set_up(page))["token"], next(iter(load_config(page.config).targets))
    expected = []
    for user in ("node1", "node2"):
        node, secret = f"iqn.2026-11.lab.example:{user}", f"secret-of-{user}"
        await page.do(await page.preview("allow", target=target, initiators=[node]))
        own = {"initiator": node, "chap_user": user, "chap_secret": secret}
        await page.do(await page.preview("change-target", name=target, **own))
        expected.append({"initiator": node, "user": user, "secret": secret})
    request = {"target": target, "password": PASSWORD}
    _, report = await remote(page, f"{ACCOUNT}/chap-secret", request, token)
    assert report == {"user": "node1", "secret": "secret-of-node1", "secrets": expected}


@pytest.mark.slow
async def test_common_passwords_cannot_be_set(page):
    request = {"password": "1234567890", "setup": setup_token(page)}
    status, response = await remote(page, SIGN_IN, request)
    assert (status, "too common" in response["detail"]) == (400, True)
    token = (await set_up(page))["token"]
    for weak in ("Password123", "pyiscsi-target1", "a" * 200):
        change = {"password": PASSWORD, "new_password": weak}
        assert (await remote(page, f"{ACCOUNT}/password", change, token))[0] == 400
    assert await attempt(page) == 200


@pytest.mark.slow
async def test_proxy_without_forwarding_headers_is_logged_once(page, caplog):
    await page.ask()
    await page.ask(host="nas.example", x_forwarded_for="192.0.2.7")
    await page.ask(host="nas.example", authorization="")
    assert "proxy_header_missing" not in caplog.messages
    for _ in range(2):
        await page.ask(host="nas.example")
    assert caplog.messages.count("proxy_header_missing") == 1


@pytest.mark.slow
async def test_the_right_password_succeeds_from_an_address_that_keeps_failing(page):
    await set_up(page)
    assert {await attempt(page, OTHER) for _ in range(20)} == {403}
    assert await attempt(page) == 200


@pytest.mark.slow
async def test_hashing_is_serialized_and_does_not_block_other_requests(page, monkeypatch):
    token = (await set_up(page))["token"]
    release, threads = threading.Event(), set()

    def matches(self, text):
        threads.add(threading.current_thread())
        return not release.wait()

    monkeypatch.setattr(PasswordHash, "matches", matches)
    count = throttle.WAITING_MAX_IN_ALL
    tasks = [asyncio.create_task(attempt(page, client=f"192.0.2.{n}")) for n in range(count + 1)]
    try:
        assert await next(asyncio.as_completed(tasks)) == 429
        assert await is_admin(page, token)
    finally:
        release.set()
    assert (await asyncio.gather(*tasks)).count(403) == count
    assert len(threads) == 1


@pytest.mark.parametrize(("peer", "expected"), [("127.0.0.1", "192.0.2.7"), (STRANGER, STRANGER)])
def test_a_client_cannot_choose_the_address_that_is_throttled(peer, expected):
    headers = [(b"x-forwarded-for", b"203.0.113.1, 192.0.2.7")]
    assert client_address({"client": (peer, 1), "headers": headers}) == expected
