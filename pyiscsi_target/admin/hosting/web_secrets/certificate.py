"""The HTTPS certificate of the web UI: the user's own, or a self-signed one.

A self-signed certificate is reissued, with the same key, when it expires or the web UI's address
changes. In a container, clients do not use that address and it changes often, so the certificate
keeps the fingerprint that the administrator has checked.
"""

import re
import socket
import ssl
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NoReturn

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ....server.local_addresses import in_container
from ....util import shell
from ....util.errors import ExpectedError
from ....util.os_errors import reason
from ....util.regular_file import open_regular
from .files import write_secret

VALIDITY = timedelta(days=825 - 1)  # Apple's systems reject more than 825 days
RENEWAL = timedelta(days=30)  # a self-signed certificate is renewed this long before it expires
_CLOCK_SKEW = timedelta(days=1)
_FILE_MAX = 1 << 20  # bytes


class CertificateError(ExpectedError):
    """A certificate or its key cannot be used."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """A certificate that is ready for use."""

    context: ssl.SSLContext
    fingerprint: str
    expires_at: datetime
    why_not_renewed: str | None = None


@dataclass(frozen=True, slots=True)
class Certificate:
    """The PEM files of a certificate and of its key, which may be the same file."""

    file: Path
    key_file: Path
    is_self_signed: bool = False

    @classmethod
    def choose(cls, directory: Path, file: Path | None, key_file: Path | None) -> Certificate:
        """Return the user's certificate if `file` is set, or else the self-signed one."""
        if file is not None:
            return cls(file, key_file or file)
        return cls(directory / "certificate.pem", directory / "private-key.pem", True)

    def fingerprint(self) -> str:
        """Return the SHA-256 fingerprint, as browsers show it. Raises CertificateError."""
        return _fingerprint(self._read())

    def load(self, host: str | None = None) -> Loaded:
        """Read the files. A self-signed certificate is first created or renewed if necessary.

        `host` is an address to include in a new certificate. Raises CertificateError.
        """
        if not self.is_self_signed:
            return self._load()
        existing = None
        with suppress(CertificateError):
            existing = self._load()
            if self._is_current(host):
                return existing
        try:
            self._generate(host)
        except OSError as error:
            why = f"{self.file}: {reason(error)}"
            if existing is None:
                raise CertificateError(why) from error
            return replace(existing, why_not_renewed=why)  # a full disk only postpones the renewal
        return self._load()

    def _is_current(self, host: str | None) -> bool:
        found, now = self._read(), datetime.now(UTC)
        if host and not in_container():
            with suppress(x509.ExtensionNotFound):
                names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
                if not set(_names(host)) - set(_names(None)) <= set(names):
                    return False
        return found.not_valid_before_utc <= now < found.not_valid_after_utc - RENEWAL

    def _read(self) -> x509.Certificate:
        try:
            return x509.load_pem_x509_certificates(_content(self.file))[0]
        except ValueError:
            message = f"contains no certificate in PEM format{_conversion(self.file)}"
            raise CertificateError(f"{self.file}: {message}") from None

    def _is_chain_misordered(self) -> bool:
        """Return whether the key belongs to a certificate that is not the first of its file."""
        with suppress(ValueError, TypeError, UnsupportedAlgorithm):
            key = serialization.load_pem_private_key(_content(self.key_file), None).public_key()
            keys = [
                certificate.public_key()
                for certificate in x509.load_pem_x509_certificates(_content(self.file))
            ]
            return key != keys[0] and key in keys
        return False

    def _load(self) -> Loaded:
        def reject_passphrase() -> NoReturn:  # OpenSSL would prompt on the terminal
            raise CertificateError(f"{self.key_file}: the key is encrypted; remove its passphrase")

        certificate = self._read()
        if b"PRIVATE KEY-----" not in _content(self.key_file):
            message = "contains no private key in PEM format; set `web_private_key` to the key file"
            raise CertificateError(f"{self.key_file}: {message}")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        try:
            context.load_cert_chain(self.file, self.key_file, reject_passphrase)
        except OSError as error:
            if self._is_chain_misordered():
                raise CertificateError(
                    f"{self.file}: the certificates are in the wrong order; put the server's"
                    " certificate first, followed by its issuers"
                ) from error
            why = getattr(error, "reason", None) or "invalid file"
            raise CertificateError(
                f"{self.key_file}: is not a usable key for the certificate in {self.file}"
                f" ({why.lower().replace('_', ' ')})"
            ) from error
        return Loaded(context, _fingerprint(certificate), certificate.not_valid_after_utc)

    def _generate(self, host: str | None) -> None:
        key, start = self._key(), datetime.now(UTC) - _CLOCK_SKEW
        serial = x509.random_serial_number()
        # Clients look up a trusted certificate by its subject, so the subject must be unique.
        name = f"pyiscsi-target {serial & 0xFFFFFFFF:08x}"
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        certificate = (
            x509.CertificateBuilder(subject, subject, key.public_key(), serial)
            .not_valid_before(start)
            .not_valid_after(start + VALIDITY)
            .add_extension(x509.SubjectAlternativeName(_names(host)), critical=False)
            # Trusting this certificate must not let its key sign certificates for other sites.
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .sign(key, hashes.SHA256())
        )
        write_secret(self.file, certificate.public_bytes(serialization.Encoding.PEM))

    def _key(self) -> ec.EllipticCurvePrivateKey:
        """Return the stored key, or a new one if it is missing or damaged."""
        with suppress(FileNotFoundError, ValueError, TypeError, UnsupportedAlgorithm):
            stored = serialization.load_pem_private_key(self.key_file.read_bytes(), None)
            if isinstance(stored, ec.EllipticCurvePrivateKey):
                return stored
        key = ec.generate_private_key(ec.SECP256R1())
        encoding = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        write_secret(self.key_file, key.private_bytes(*encoding, serialization.NoEncryption()))
        return key


def _content(path: Path) -> bytes:
    try:
        with open_regular(path) as file:
            return file.read(_FILE_MAX)
    except OSError as error:
        raise CertificateError(f"{path}: {reason(error)}") from error


def _conversion(path: Path) -> str:
    """Return advice if a file has one of the binary formats that Windows exports."""
    content, files = _content(path), ["-in", str(path), "-out", f"{path}.pem"]
    with suppress(ValueError):
        x509.load_der_x509_certificate(content)
        command = shell.join(["openssl", "x509", "-inform", "der", *files])
        return f"; to convert it from DER, run: {command}"
    if re.match(rb"\x30(\x80|\x82..|\x83...)\x02\x01\x03", content, re.DOTALL):  # RFC 7292, 4
        command = shell.join(["openssl", "pkcs12", "-nodes", *files])
        return f"; to convert it from PFX, with its key, run: {command}"
    return ""


def _fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex(":").upper()


def _names(host: str | None) -> list[x509.GeneralName]:
    names: list[x509.GeneralName] = []
    for name in dict.fromkeys((socket.gethostname(), host or "", "localhost", "127.0.0.1", "::1")):
        try:
            names.append(x509.IPAddress(ip_address(name.partition("%")[0])))
        except ValueError:
            if re.fullmatch(r"[A-Za-z0-9.-]+", name):
                names.append(x509.DNSName(name))
    return names
