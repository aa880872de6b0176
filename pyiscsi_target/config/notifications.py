"""The [notifications] tables: where the server sends alerts, and which URLs it accepts.

Apprise, which delivers them, supports far more services and parameters. Some of those read local
files, fetch other URLs or run programs, so only the ones listed here are accepted. A URL contains
credentials, so no message quotes any part of it.
"""

import re
from collections.abc import Mapping
from typing import Annotated, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from pydantic import AfterValidator, Field

from .fields import UrlFile
from .section import Section
from .values import Secret

MAX_URL = 2000


class Service(NamedTuple):
    """A kind of recipient."""

    name: str
    schemes: tuple[str, ...]
    parameters: tuple[str, ...]
    """The allowed query parameters, besides `verify`. One punctuation character is a prefix."""
    hosts: str = ""
    """A pattern for the hosts of the https:// URLs that the service itself gives to its users."""


_WEBHOOK = Service("Webhook", ("json", "jsons"), ("+", "-", ":"))  # header, query, payload
SERVICES = (
    Service(
        "Email",
        ("mailto", "mailtos"),
        ("to", "cc", "bcc", "from", "name", "reply", "user", "pass", "smtp", "mode"),
    ),
    Service("ntfy", ("ntfy", "ntfys"), ("token", "auth", "mode", "priority", "tags"), r"ntfy\.sh"),
    Service("Slack", ("slack",), ("to", "mode"), r"hooks\.slack(-gov)?\.com"),
    Service(
        "Microsoft Teams",
        ("workflows",),
        ("api-version", "sp", "sv", "sig", "pa"),
        r".+\.(logic\.azure|api\.powerplatform)\.com",
    ),
    Service("Telegram", ("tgram",), ("to", "topic", "silent")),
    _WEBHOOK,
)
_BY_SCHEME: Mapping[str, Service] = {scheme: one for one in SERVICES for scheme in one.schemes}


class Recipient(NamedTuple):
    """A service, and the URL to pass to Apprise."""

    service: Service
    url: str


def parse_url(url: str) -> Recipient:
    """Validate a notification URL. Raises ValueError."""
    if len(url) > MAX_URL:
        raise ValueError(f"is longer than {MAX_URL} characters")
    if not url.isprintable() or " " in url:
        raise ValueError("contains a space or a control character; write a space as %20")
    scheme, found, rest = url.partition("://")
    scheme, (address, _, query) = scheme.lower(), rest.partition("?")
    if not (found and address and scheme in ("http", "https", *_BY_SCHEME)):
        known = ", ".join(f"{one}://" for one in ("https", "http", *_BY_SCHEME))
        raise ValueError(f"is not supported; it must begin with one of {known}")
    service = _BY_SCHEME.get(scheme) or _service_at(url)
    if service is _WEBHOOK and scheme.startswith("http"):  # its query is meant for the recipient
        pairs = parse_qsl(query, keep_blank_values=True)
        query = "&".join(f"-{quote(key, '')}={quote(value, '')}" for key, value in pairs)
        scheme = scheme.replace("http", "json")
    for pair in filter(None, re.split("[&;]", query)):  # as Apprise splits it
        key = unquote(pair.partition("=")[0]).lower()
        if {key, key[:1]}.isdisjoint(("verify", *service.parameters)):
            allowed = ", ".join(one if one[1:] else f"{one}NAME" for one in service.parameters)
            raise ValueError(
                f"has an unsupported parameter; {service.name} accepts only {allowed} and verify."
                " Percent-encode any ?, & or ; in a password"
            )
    return Recipient(service, f"{scheme}://{address}{'?' if query else ''}{query}")


def _service_at(url: str) -> Service:
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:  # its message may quote the URL
        raise ValueError("has an invalid host") from None
    return next((one for one in SERVICES if one.hosts and re.fullmatch(one.hosts, host)), _WEBHOOK)


def _check_file(secret: Secret) -> Secret:
    try:
        parse_url(secret.reveal().decode(errors="surrogateescape"))
    except ValueError as error:
        raise ValueError(f"{secret.path} contains a URL that {error}") from None
    return secret


class NotificationConfig(Section):
    """[notifications.NAME]: a recipient of alerts and failovers."""

    secret: Annotated[UrlFile, AfterValidator(_check_file)] = Field(
        alias="secret_file",
        examples=["secrets/email"],
        description="A file with the [recipient's URL](reference/notifications.md) as its only"
        " line. Only the server should be able to read it (on Linux, `chmod 600`).",
    )

    @property
    def recipient(self) -> Recipient:
        return parse_url(self.secret.reveal().decode())
