"""Keeps the HTTPS certificate current, and redirects plain HTTP from other computers."""

import asyncio
import logging
import re
import ssl
from collections.abc import Container
from http import HTTPStatus
from time import monotonic

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from ..admin.hosting.web_secrets.certificate import Certificate, CertificateError, Loaded
from ..log import log_event
from ..util.threads import run_in_thread
from .client import is_loopback

CHECK_INTERVAL_S = 60.0
CHECK_TIMEOUT_S = 2.0  # a connection does not wait longer for a slow file system

_log = logging.getLogger(__name__)


class Tls:
    """Provides the TLS context, and checks the certificate only when a client connects."""

    def __init__(self, certificate: Certificate, host: str | None = None) -> None:
        """Load the certificate. See `Certificate.load`."""
        self._certificate = certificate
        self._host = host
        self._loaded = self._load()
        self._checked_at_s = monotonic()
        self._check: asyncio.Task[None] | None = None

    async def context(self) -> ssl.SSLContext:
        """Return the current context, after renewing or rereading the certificate if it is time."""
        if self._check is None and monotonic() - self._checked_at_s >= CHECK_INTERVAL_S:
            self._check = asyncio.create_task(self._reload())
        if self._check is not None:
            await asyncio.wait([self._check], timeout=CHECK_TIMEOUT_S)
        return self._loaded.context

    def _load(self) -> Loaded:
        loaded = self._certificate.load(self._host)
        if (why := loaded.why_not_renewed) is not None:
            log_event(_log, logging.WARNING, "certificate_not_renewed", reason=why)
        return loaded

    async def _reload(self) -> None:
        try:
            loaded = await run_in_thread(self._load)
        except CertificateError as error:
            # The certificate's files may be only partly replaced, so keep the old context.
            log_event(_log, logging.WARNING, "certificate_unusable", reason=error)
        else:
            if loaded.fingerprint != self._loaded.fingerprint:
                log_event(_log, logging.INFO, "certificate", fingerprint=loaded.fingerprint)
            self._loaded = loaded
        finally:
            self._check, self._checked_at_s = None, monotonic()


class RequireHttps:
    """Middleware that serves plain HTTP only to loopback clients, and for the `exempt` paths."""

    def __init__(self, app: ASGIApp, exempt: Container[str] = ()) -> None:
        self._app = app
        self._exempt = exempt

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_private = scope["scheme"] == "https" or is_loopback((scope["client"] or [""])[0])
        if is_private or scope["path"] in self._exempt:
            await self._app(scope, receive, send)
            return
        # Only the page is redirected. A script that followed a redirect would keep working, and
        # keep sending its token unencrypted.
        host = Headers(scope=scope).get("host", "")
        body = {"detail": "this server requires HTTPS"}
        if scope["path"] == "/" and re.fullmatch(r"[\w.:\[\]-]+", host, re.ASCII):
            location = {"Location": f"https://{host}/"}
            response = JSONResponse(body, HTTPStatus.TEMPORARY_REDIRECT, location)
        else:
            response = JSONResponse(body, HTTPStatus.FORBIDDEN)
        await response(scope, receive, send)
