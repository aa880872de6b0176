"""Alerts for a certificate of the web UI that is unusable, has expired or is about to expire."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from ...config.model import ServerConfig
from ...util.errors import ExpectedError
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..hosting.web_process import Https
from .problem import Problem

CHECK_S = 60.0
NOTICE = timedelta(days=14)  # at most; a short-lived certificate gets a sixth of its lifetime

_REMEDY = "Replace its files. The web UI reads them again within a minute."


class Finding(NamedTuple):
    """What is wrong with a certificate."""

    text: str
    is_usable: bool = False


def inspect_certificate(server: ServerConfig) -> Finding | None:
    """Check the user's certificate. The web UI renews a self-signed one itself. Blocking."""
    https = Https.of(server)
    if https is None or (file := https.certificate_file) is None:
        return None
    from cryptography import x509  # slow to import

    try:
        https.certificate(server.state_dir).load()
        certificate = x509.load_pem_x509_certificates(file.read_bytes())[0]
    except ExpectedError as error:
        return Finding(str(error))
    except (OSError, ValueError):
        return Finding(f"{file}: changed while it was being read")
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    now = datetime.now(UTC)
    if now > end:
        return Finding(f"{file}: expired on {end:%Y-%m-%d}")
    if now < start:
        return Finding(f"{file}: is not valid until {start:%Y-%m-%d %H:%M} UTC")
    if end - now < min(NOTICE, (end - start) / 6):
        return Finding(f"{file}: expires on {end:%Y-%m-%d}", is_usable=True)
    return None


class CertificateProblems:
    """Checks the certificate periodically, because a web UI without visitors checks nothing."""

    def __init__(self, server: ServerConfig) -> None:
        self._server = server
        self._finding: Finding | None = None

    async def run(self) -> None:
        """Check until cancelled. Without a certificate of the user's, return immediately."""
        if self._server.web is not None and self._server.web_certificate is not None:
            await periodically(self._check, CHECK_S, immediately=True)

    async def _check(self) -> None:
        self._finding = await run_in_thread(lambda: inspect_certificate(self._server))

    def find(self) -> Iterator[Problem]:
        if self._finding is None:
            return
        text, is_usable = self._finding
        kind = "certificate_expiring" if is_usable else "certificate_invalid"
        state = "must be renewed" if is_usable else "cannot be used"
        yield Problem(kind, f"The web UI's certificate {state}: {text}.", _REMEDY)
