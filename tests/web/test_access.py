"""Authorization of web requests."""

import asyncio

import pytest
from starlette.exceptions import HTTPException
from starlette.types import Message

from pyiscsi_target.web import access
from pyiscsi_target.web.access import BODY_MAX, Access

TOKEN = "secret"
HOST, OTHER_HOST = "127.0.0.1", "192.0.2.7"
BEARER = {"authorization": f"Bearer {TOKEN}"}


async def status(method="GET", path="/api/status", client=HOST, **headers):
    """Return the response status, which is 200 if the request reaches the application."""
    sent: list[Message] = []

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200})

    async def receive():
        raise AssertionError("the body of a refused request was read")

    async def send(message):
        sent.append(message)

    named = {"host": "localhost:9860"} | {
        name.replace("_", "-"): value for name, value in headers.items()
    }
    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "client": (client, 50000),
        "headers": [(name.encode(), value.encode()) for name, value in named.items()],
    }
    await Access(app, TOKEN, page={"/"})(scope, receive, send)
    return int(sent[0]["status"])


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1:9860", "127.1.2.3", "[::1]:9860"])
async def test_local_client_reads_without_the_token(host):
    assert await status(host=host) == 200
    assert await status(host=host, path="/metrics") == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "rebound.example:9860"},  # a name that points to 127.0.0.1
        {"host": "localhost.example"},
        {"host": ""},
        {"host": "[::1"},
        {"x_forwarded_for": OTHER_HOST},  # through a proxy on this host
    ],
)
async def test_rebound_or_proxied_request_needs_the_token(headers):
    assert await status(**headers) == 401
    assert await status(**headers, **BEARER) == 200


async def test_other_hosts_need_the_token():
    assert await status(client=OTHER_HOST) == 401
    for path in ("/metrics", "/metrics\n", "/unknown"):  # routes also match before a newline
        assert await status(client=OTHER_HOST, path=path) == 401
    assert await status(client=OTHER_HOST, authorization=f"Bearer {TOKEN}x") == 401
    assert await status(client=OTHER_HOST, authorization="Bearer é") == 401
    assert await status(client=OTHER_HOST, **BEARER) == 200


async def test_changes_need_the_token():
    for method in ("POST", "DELETE", "PUT", "OPTIONS"):
        assert await status(method, "/api/faults") == 401
    assert await status("POST", "/api/faults", **BEARER) == 200


async def test_page_is_served_without_the_token():
    assert await status(path="/", client=OTHER_HOST, host="x", sec_fetch_site="cross-site") == 200


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"origin": "http://localhost:9860", "sec_fetch_site": "same-origin"}, 200),
        ({"origin": "https://localhost:9860"}, 200),  # a proxy adds TLS
        ({"origin": "http://localhost:3000", "sec_fetch_site": "same-site"}, 403),
        ({"origin": "http://other.example"}, 403),
        ({"origin": "null"}, 403),
        ({"sec_fetch_site": "cross-site"}, 403),
    ],
)
async def test_cross_site_requests_are_rejected(headers, expected):
    """This holds even with the token."""
    assert await status(**headers, **BEARER) == expected


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"host": "127.0.0.1:9860", "sec_fetch_site": "same-origin"}, 200),
        ({"host": "upstream", "sec_fetch_site": "same-origin"}, 200),
        ({"host": "127.0.0.1:9860"}, 200),  # over plain HTTP, browsers omit Sec-Fetch-Site
        ({"host": "nas.example"}, 200),
        ({"host": "127.0.0.1:9860", "x_forwarded_host": "nas.example:8443"}, 200),
        ({"host": "127.0.0.1:9860", "sec_fetch_site": "same-site"}, 403),
        ({"host": "127.0.0.1:9860", "x_forwarded_host": "other.example"}, 403),
        ({"host": "127.0.0.1:9860", "origin": "null"}, 403),
        ({"host": "127.0.0.1:9860", "authorization": "Basic cHJveHk6dXNlcg=="}, 403),
        ({"host": "other.example"}, 403),
        ({"host": "nas.example:9860"}, 403),
    ],
)
async def test_only_same_origin_requests_pass_through_a_proxy(headers, expected):
    proxied = {"origin": "https://nas.example:8443", "x_forwarded_for": OTHER_HOST, **BEARER}
    assert await status("POST", "/api/faults", **{**proxied, **headers}) == expected


async def test_a_body_that_never_arrives_times_out(monkeypatch):
    monkeypatch.setattr(access, "BODY_TIMEOUT_S", 0)

    async def app(scope, receive, send):
        await receive()

    async def never(*_):
        await asyncio.Event().wait()

    headers = [(b"content-type", b"application/json")]
    scope = {"type": "http", "method": "POST", "path": access.SIGN_IN, "headers": headers}
    with pytest.raises(HTTPException, match="408"):
        await Access(app, TOKEN, page=())(scope, never, never)


async def test_overlong_request_is_rejected_unread():
    for length, expected in ((BODY_MAX, 200), (BODY_MAX + 1, 413)):
        assert await status("POST", content_length=str(length), **BEARER) == expected


async def test_request_without_a_length_is_read_only_up_to_the_limit():
    left = [bytes(BODY_MAX // 2)] * 4

    async def app(scope, receive, send):
        while True:
            await receive()

    async def receive():
        return {"type": "http.request", "body": left.pop(), "more_body": True}

    async def send(message):
        raise AssertionError

    scope = {"type": "http", "method": "GET", "path": "/", "headers": []}
    with pytest.raises(HTTPException, match="longer than"):
        await Access(app, TOKEN, page={"/"})(scope, receive, send)
    assert len(left) == 1
