"""The process that sends one notification with Apprise, which no other process imports.

It reads a JSON object with a `url` and, unless that is only to be checked, a `title` and a `body`.
If it fails, it prints the reason and exits with status 1. Apprise's own messages quote URLs and
responses, so the reason is derived from status codes and the types of exceptions instead.
"""

import json
import logging
import os
import smtplib
import socket
import ssl
import sys
from http.client import responses
from typing import Any

import apprise
import requests

_INVALID = "the URL is incomplete or invalid for this service"


class _Failures(logging.Handler):
    """Finds out why a notification failed, because Apprise reports only that it did."""

    reason = "the service did not accept the message; check the recipients in the URL"

    def emit(self, record: logging.LogRecord) -> None:
        if (error := sys.exception()) is not None:  # Apprise logs while it handles an exception
            self.reason = _describe(error) or self.reason

    def watch_requests(self) -> None:
        """Record HTTP errors. Do not follow redirects, which would reach an unchecked URL."""
        send = requests.Session.send

        def send_once(session: requests.Session, request: Any, **options: Any) -> Any:
            response = send(session, request, **{**options, "allow_redirects": False})
            if (status := response.status_code) >= 300:
                self.reason = (
                    f"the service responded with HTTP {status} {responses.get(status, '')}"
                )
            return response

        requests.Session.send = send_once  # type: ignore[method-assign,assignment]

    def watch_mail(self) -> None:
        """Record why a mail server rejects a message, which Apprise logs only afterwards."""
        sendmail = smtplib.SMTP.sendmail

        def record(*arguments: Any, **options: Any) -> Any:
            try:
                return sendmail(*arguments, **options)
            except OSError as error:
                self.reason = _describe(error) or self.reason
                raise

        smtplib.SMTP.sendmail = record  # type: ignore[method-assign]


def _describe(error: BaseException | None) -> str | None:
    """Describe the innermost cause of an error that has a description."""
    if error is None:
        return None
    if isinstance(error, smtplib.SMTPAuthenticationError):
        return "the mail server rejected the user name or password"
    if isinstance(error, smtplib.SMTPResponseException):
        return f"the mail server responded with SMTP {error.smtp_code}"
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return "the mail server rejected the recipient"
    if isinstance(error, smtplib.SMTPNotSupportedError):
        return "the mail server does not support encryption or logins; check the port and the mode"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the service's certificate is not trusted, has expired or is for another name"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake failed; check the scheme and the port"
    if isinstance(error, socket.gaierror):
        return "the host name cannot be resolved"
    if isinstance(error, TimeoutError):
        return "the connection timed out"
    if isinstance(error, OSError) and error.errno:
        return f"the connection failed: {os.strerror(error.errno)}"
    inner = _describe(error.__cause__ or error.__context__)
    return inner or ("the connection failed" if isinstance(error, OSError) else None)


def send(url: str, title: str = "", body: str | None = None) -> str | None:
    """Send a notification, or only check the URL. Return why that failed, or None."""
    failures = _Failures()
    failures.watch_requests()
    failures.watch_mail()
    # Without these, messages would make their readers load icons from GitHub.
    asset = apprise.AppriseAsset(app_id="pyiscsi-target", image_url_mask="", image_url_logo="")
    asset.app_desc, asset.async_mode = asset.app_id, False
    sender = apprise.Apprise(asset=asset)
    # A service would reject a message that exceeds its limit, on every retry.
    service = sender.instantiate(f"{url}{'&' if '?' in url else '?'}overflow=split", asset)
    if service is None or not sender.add(service):
        return _INVALID
    logging.getLogger("apprise").addHandler(failures)
    if body is None or sender.notify(body, title, body_format=apprise.NotifyFormat.TEXT):
        return None
    return failures.reason


def main() -> None:
    logging.getLogger().addHandler(logging.NullHandler())
    try:
        reason = send(**json.loads(sys.stdin.buffer.read()))
    except Exception as error:  # a traceback could contain the URL
        reason = f"internal error: {type(error).__name__}"
    sys.stdout.write(reason or "")
    sys.exit(reason is not None)


if __name__ == "__main__":
    main()
