"""Alerts for a certificate of the web UI that is unusable, has expired or is about to expire."""

from collections.abc import Iterator

from ....config.model import ServerConfig
from ....util.tasks import periodically
from ....util.threads import run_in_thread
from ...hosting.certificate_check import Finding, inspect_certificate
from .alert import Alert

CHECK_S = 60.0

_REMEDY = "Replace its files. The web UI reads them again within a minute."


class CertificateAlerts:
    """Checks the certificate periodically, because a web UI without visitors checks nothing."""

    def __init__(self, server: ServerConfig) -> None:
        self._server = server
        self._finding: Finding | None = None

    async def run(self) -> None:
        """Check until cancelled. Return immediately unless the user has set a certificate."""
        if self._server.web is not None and self._server.web_certificate is not None:
            await periodically(self._check, CHECK_S, immediately=True)

    async def _check(self) -> None:
        self._finding = await run_in_thread(lambda: inspect_certificate(self._server))

    def find(self) -> Iterator[Alert]:
        if self._finding is None:
            return
        text, is_usable = self._finding
        kind = "certificate_expiring" if is_usable else "certificate_invalid"
        state = "must be renewed" if is_usable else "cannot be used"
        yield Alert(kind, f"The web UI's certificate {state}: {text}.", _REMEDY)
