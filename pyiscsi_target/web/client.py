"""Where a request comes from, and whether it has traveled unencrypted.

Anyone can send proxy headers, so they never make a request local. They are trusted only from a
loopback address, which is what a proxy on the server connects from.
"""

import re
from ipaddress import ip_address

from starlette.datastructures import Headers
from starlette.types import Scope

OWN_USER = "is_own_user"  # a key that the listener adds to each request's scope

_HOST = re.compile(r"\[?([^\]]*?)\]?(:[0-9]+)?")  # a Host header: `[::1]:9860`, `localhost`
_PROXY_HEADERS = (
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
)


def is_local(scope: Scope) -> bool:
    """Whether the request comes from the server itself, by a loopback name and without a proxy."""
    headers = Headers(scope=scope)
    return (
        is_loopback(_peer(scope))
        and is_loopback(_host_name(headers.get("host", "")))
        and not _is_proxied(headers)
    )


def is_local_user(scope: Scope) -> bool:
    """Whether the request is local, and comes from the server's user or root."""
    return is_local(scope) and bool(scope.get(OWN_USER))


def may_be_unmarked_proxy(scope: Scope) -> bool:
    """Whether the request may come from a proxy on the server that adds no proxy headers.

    Such a request comes from a loopback address, but its `Host` is not a loopback name. Behind that
    proxy, any client that sends `Host: localhost` would count as local.
    """
    return is_loopback(_peer(scope)) and not (is_local(scope) or _is_proxied(Headers(scope=scope)))


def is_secure(scope: Scope) -> bool:
    """Whether secrets may be exchanged: every hop of the request uses HTTPS or loopback."""
    if is_local(scope):
        return True
    headers = Headers(scope=scope)
    is_encrypted = scope.get("scheme") == "https"
    if not is_encrypted and not is_loopback(_peer(scope)):
        return False
    # Behind a proxy, the proxy or the browser reports the scheme of the first hop.
    schemes = {scheme.strip() for scheme in _values(headers, "x-forwarded-proto")}
    if origin := headers.get("origin"):
        schemes.add(origin.partition(":")[0])
    if not schemes:
        return is_encrypted and not _is_proxied(headers)
    return schemes == {"https"}


def client_address(scope: Scope) -> str:
    """Return the IP address of the client, as a proxy on the server reports it if there is one."""
    peer, forwarded = _peer(scope), _values(Headers(scope=scope), "x-forwarded-for")
    if forwarded and is_loopback(peer):
        try:  # the proxy's entry is the last, after any that the client has sent
            return str(ip_address(forwarded[-1].strip().partition("%")[0]))
        except ValueError:
            pass
    return peer


def is_cross_site(scope: Scope) -> bool:
    """Whether another website, or another port of this host, made a browser send the request."""
    headers = Headers(scope=scope)
    site, origin = headers.get("sec-fetch-site"), headers.get("origin")
    if site not in (None, "same-origin", "none"):  # "none" means that the user typed the URL
        return True
    host = headers.get("host", "")
    if origin is None or origin in (f"http://{host}", f"https://{host}"):
        return False
    if not _is_proxied(headers):
        return True
    if site is not None:
        return site != "same-origin"
    # Browsers send Sec-Fetch-Site only to HTTPS sites and to localhost.
    scheme, _, origin_host = origin.partition("://")
    if scheme not in ("http", "https"):
        return True
    if forwarded := _values(headers, "x-forwarded-host"):
        host = forwarded[0].strip()
    elif is_loopback(name := _host_name(host)) or name == (scope.get("server") or [None])[0]:
        # The proxy has replaced Host, so there is nothing to compare. Another site cannot set
        # Authorization, because we grant no CORS preflight.
        return not headers.get("authorization", "").startswith("Bearer ")
    # nginx's $host omits the port.
    return host not in (origin_host, re.sub(r":[0-9]+$", "", origin_host))


def is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def _peer(scope: Scope) -> str:
    return str(scope["client"][0]) if scope.get("client") else ""


def _host_name(host: str) -> str:
    match = _HOST.fullmatch(host)
    return match[1] if match else ""


def _is_proxied(headers: Headers) -> bool:
    return any(name in headers for name in _PROXY_HEADERS)


def _values(headers: Headers, name: str) -> list[str]:
    return [value for line in headers.getlist(name) for value in line.split(",")]
