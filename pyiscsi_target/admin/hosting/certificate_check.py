"""Checks whether the user's certificate for the web UI is usable, and for how long."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from ...config.model import ServerConfig
from ...util.errors import ExpectedError
from .web_process import Https

# How long before its expiry a certificate is reported, but at most a sixth of its lifetime.
NOTICE = timedelta(days=14)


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
    except OSError, ValueError:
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
