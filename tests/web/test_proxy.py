"""The web UI behind the real nginx, with the manual's configuration and with a minimal one."""

import re
import socket
from contextlib import contextmanager

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, token_of
from pyiscsi_target.admin.hosting.web_secrets.certificate import Certificate
from tests.support.frontends.commands import succeeds
from tests.support.frontends.https import WebClient
from tests.support.servers.server import ROOT, Setup, serving
from tests.support.system.process import child, tool

pytestmark = pytest.mark.slow

MANUAL = (ROOT / "docs/how-to/reverse-proxy.md").read_text(encoding="utf-8")
(DOCUMENTED,) = re.findall(r"```nginx\n(.*?)```", MANUAL, re.DOTALL)
MINIMAL = re.sub(r" *proxy_set_header (Host|X-Forwarded-Proto) .*\n", "", DOCUMENTED)
SETUP = Setup({"data": {"path": "ram:", "size": "1 MiB"}}, server={"web": "127.0.0.1:0"})


@contextmanager
def proxy(directory, site, upstream):
    """Run nginx with the `site` configuration, and yield a client of it."""
    certificate = Certificate(directory / "iscsi.crt", directory / "iscsi.key", True)
    certificate.load()
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    site = site.replace("listen 443", f"listen {address}").replace("127.0.0.1:9860", upstream)
    site = site.replace("/etc/nginx", str(directory))
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr notice; events {}"
        f"http {{ access_log off; {temporary} {site} }}"
    )
    with child([tool("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
        nginx.wait_for_line("getrlimit|OS: ")  # logged after the port is bound
        yield WebClient(f"{'https' if ' ssl;' in site else 'http'}://{address}", certificate.file)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "site",
    [DOCUMENTED, MINIMAL, MINIMAL.replace(" ssl;", ";")],
    ids=["documented", "only X-Forwarded-For", "without HTTPS"],
)
async def test_actions_and_the_stream_work_through_nginx(tmp_path, site):
    with serving(SETUP, tmp_path) as server, proxy(tmp_path, site, server.web()) as client:
        is_https = client.url.startswith("https")
        browser = {"Origin": client.url} | ({"Sec-Fetch-Site": "same-origin"} if is_https else {})
        assert client.status("/api/status", Host="localhost") == 401
        if is_https:
            link = (await succeeds("web", tmp_path / "config.toml", "--setup")).stdout
            client.set_up(link, **browser)
        else:
            client.token = token_of(tmp_path / "state", ADMIN_TOKEN_FILE)

        action = {"action": "password"}
        preview = client.json("/api/actions", action, **browser)
        done = client.json(f"/api/actions/{preview['id']}", {}, **browser)
        assert (done["password"]["secret"] is not None) == is_https
        other_site = {"Origin": "https://other.example", "Sec-Fetch-Site": "cross-site"}
        assert client.status("/api/actions", action, **other_site) == 403

        with client.open("/api/stream") as stream:
            # A buffer would be flushed when it is full, which is in the middle of an event.
            assert any(stream.read1().endswith(b"\n\n") for _ in range(6))
