"""Supervises the separate process that serves the web UI (the `web` package).

The server binds and keeps the port, restarts the process if it dies, and kills it at shutdown
without waiting.
"""

import json
import logging
import os
import re
import secrets
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from threading import Event, Thread
from time import monotonic
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import urlsplit

from ...config.model import ServerConfig
from ...config.tables.fields import WEB_PORT
from ...config.values import Endpoint
from ...log import LogFormat, log_event
from ...server.local_addresses import address
from ...server.portal import bind, bound_endpoint
from ...util.files import remove
from ...util.permissions import make_private_directory
from ...util.user_text import TextFileError, read_text
from ..control.private_folder import private_folder_of
from .web_secrets.files import DIRECTORY, secrets_directory, write_secret

if TYPE_CHECKING:
    from .web_secrets.certificate import Certificate, Loaded

# Relative to the state directory. Users copy the first token to their monitoring systems, so it
# does not permit changes to disks or the configuration.
TOKEN_FILE = Path(DIRECTORY, "token")
ADMIN_TOKEN_FILE = Path(DIRECTORY, "admin-token")
RESTART_S = 1.0  # the first restart delay, which doubles each time
RESTART_MAX_S = 60.0

_TOKEN_MAX = 4096  # bytes
_MODULE = f"{__package__.partition('.')[0]}.web"

_log = logging.getLogger(__name__)


def token_of(state_dir: Path, name: Path = TOKEN_FILE) -> str:
    """Return a token, generating it on first use. Only the owner can read it. Raises OSError."""
    entry = state_dir / name
    path = private_folder_of(state_dir) / name
    # Protect the token with a private directory, because files have no mode on Windows.
    for file in (entry, path):
        make_private_directory(file.parent, exist_ok=True)
    if path != entry:
        _move_token(entry, path)
    token = _read_token(path)
    if token is None or path.is_symlink():
        # A link is left if the state was moved to a file system that has permissions. Replace it
        # with the token itself.
        token = token or secrets.token_urlsafe()
        write_secret(path, token.encode())
    return token


def _move_token(entry: Path, path: Path) -> None:
    """Move the token from `entry` to `path`, and make `entry` a symbolic link to it."""
    if entry.is_symlink() and os.readlink(entry) == str(path):
        return
    token = _read_token(entry)
    remove(entry, missing_ok=True)
    with suppress(OSError):  # some file systems have no symbolic links
        entry.symlink_to(path)
        # Discard an older token, because deleting the link is how a user requests a new one.
        remove(path, missing_ok=True)
    if token is not None:
        write_secret(path, token.encode())


def _read_token(path: Path) -> str | None:
    """Return the stored token, or None if it is missing or was truncated by a crash."""
    try:
        token = read_text(path, _TOKEN_MAX).strip()
    except FileNotFoundError, TextFileError:
        return None
    return token if re.fullmatch(r"[\w-]{20,}", token, re.ASCII) else None


def url_with_token(url: str, state_dir: Path, name: Path = TOKEN_FILE) -> str:
    """Return the URL with a token in its fragment, which browsers do not send to servers."""
    return f"{url}#token={token_of(state_dir, name)}"


def url_for_passwords(url: str, endpoint: Endpoint | None) -> str | None:
    """Return a URL at which the web UI on `endpoint` accepts passwords, or None if it has none."""
    parts = urlsplit(url)
    if parts.scheme == "https" or endpoint is None:
        return url
    listens_on = ip_address(endpoint.host)
    if listens_on.is_unspecified:
        loopback = "127.0.0.1" if listens_on.version == 4 else "::1"
        return f"http://{Endpoint(loopback, parts.port or 80)}/"
    return url if listens_on.is_loopback else None


def web_endpoint(server: ServerConfig) -> Endpoint | None:
    """Return the address of the web UI, or None if it is disabled."""
    metrics = server.metrics
    if (
        metrics is not None
        and metrics.port == WEB_PORT
        and ip_address(metrics.host).is_unspecified
        and "web" not in server.model_fields_set
    ):  # the metrics use the default port on all addresses, so the web UI needs another
        return Endpoint("127.0.0.1", 0)
    return server.web


def web_listeners(server: ServerConfig) -> dict[str, Endpoint]:
    """Return the addresses that the web process listens on, by config key."""
    listeners: dict[str, Endpoint] = {}
    for key, endpoint in (("web", web_endpoint(server)), ("metrics", server.metrics)):
        if endpoint is not None and endpoint not in listeners.values():
            listeners[key] = endpoint
    return listeners


@dataclass(frozen=True, slots=True)
class Https:
    """The HTTPS settings. Without a `certificate_file`, the certificate is self-signed."""

    certificate_file: Path | None = None
    key_file: Path | None = None

    @classmethod
    def of(cls, server: ServerConfig) -> Self | None:
        """Return the settings of a config, or None if it does not use HTTPS."""
        if server.web is None or not server.web_https:
            return None
        return cls(server.web_certificate, server.web_private_key)

    def certificate(self, state_dir: Path) -> Certificate:
        from .web_secrets.certificate import Certificate  # `cryptography` is slow to import

        directory = secrets_directory(state_dir)
        return Certificate.choose(directory, self.certificate_file, self.key_file)


class WebProcess:
    """Serves the web UI at `url` and the metrics at `metrics_url`, from `start` until `stop`."""

    def __init__(
        self,
        endpoint: Endpoint | None,
        state_dir: Path,
        *,
        metrics: Endpoint | None = None,
        allows_faults: bool = False,
        log_format: LogFormat = "kv",
        config: Path | None = None,
        https: Https | None = None,
    ) -> None:
        """Bind the ports. Blocking. Raises OSError, or ExpectedError for an unusable certificate.

        `config` is the file that the web UI may change. Without it, the web UI has no actions.
        If `metrics` equals `endpoint`, the web UI's metrics are public.
        """
        self._settings: dict[str, object] = {
            "state_dir": str(state_dir.absolute()),
            "token": token_of(state_dir),
            "allows_faults": allows_faults,
            "log_format": log_format,
        }
        if config is not None:
            self._settings["config"] = str(config.absolute())
            self._settings["admin_token"] = token_of(state_dir, ADMIN_TOKEN_FILE)
        self._settings["open_metrics"] = metrics is not None and metrics == endpoint
        self._stopping = Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._sockets: dict[str, socket.socket] = {}  # "page" and "metrics"
        self.certificate: Loaded | None = None
        if endpoint is not None and https is not None:
            self.certificate = self._prepare_https(https, state_dir, _host_of(endpoint))
        page = None if endpoint is None else self._bind("page", endpoint)
        self.url = page and (page if https is None else page.replace("http:", "https:", 1))
        self.metrics_url: str | None = None
        if metrics is not None:
            page = page if metrics == endpoint else None
            try:
                self.metrics_url = f"{page or self._bind('metrics', metrics)}metrics"
            except OSError:
                self._close()
                raise

    def _prepare_https(self, https: Https, state_dir: Path, host: str) -> Loaded:
        """Pass the HTTPS settings to the web process, and return the loaded certificate.

        The server loads the certificate too, so that it can report its errors and fingerprint.
        """
        files = {"certificate": https.certificate_file, "private_key": https.key_file}
        paths = {key: file and str(file.absolute()) for key, file in files.items()}
        self._settings["https"] = {**paths, "host": host}
        return https.certificate(state_dir).load(host)

    def _bind(self, name: str, endpoint: Endpoint) -> str:
        """Bind a socket and return its URL."""
        self._sockets[name] = bind(endpoint, may_be_missing=True)
        port = bound_endpoint(endpoint, self._sockets[name]).port
        return f"http://{Endpoint(_host_of(endpoint), port)}/"

    def _close(self) -> None:
        for listening in self._sockets.values():
            listening.close()

    def start(self) -> None:
        Thread(target=self._run, name="web", daemon=True).start()

    def stop(self) -> None:
        """Kill the process, and close the port. Does not wait."""
        self._stopping.set()
        self._kill()

    def _run(self) -> None:
        """Restart the process whenever it exits. Runs in a thread."""
        pause_s = RESTART_S
        while not self._stopping.is_set():
            began_at_s = monotonic()
            reason = self._run_once()
            if monotonic() - began_at_s > RESTART_MAX_S:
                pause_s = RESTART_S
            if not self._stopping.is_set():
                log_event(_log, logging.ERROR, "web_ended", reason=reason, restart_s=pause_s)
                self._stopping.wait(pause_s)
                pause_s = min(2 * pause_s, RESTART_MAX_S)
        self._close()

    def _run_once(self) -> str:
        """Run the process and return why it exited."""
        program, environment = _python()
        try:
            process = subprocess.Popen(
                [program, "-P", "-m", _MODULE],  # -P: do not import from the current directory
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                **self._options(),
            )
        except OSError as error:
            return str(error)
        with process:
            self._process = process
            if self._stopping.is_set():
                self._kill()
            assert process.stdin is not None
            with suppress(OSError):  # the process has already exited
                process.stdin.write(self._first_line(process.pid))
                process.stdin.flush()
            return f"exit status {process.wait()}"

    def _options(self) -> dict[str, Any]:
        """Return Popen options for a new process group, so that Ctrl-C reaches only the server."""
        if sys.platform == "win32":
            return {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
        return {
            "process_group": 0,
            "pass_fds": [listener.fileno() for listener in self._sockets.values()],
        }

    def _first_line(self, pid: int) -> bytes:
        """Return the settings and the sockets as a line of JSON."""
        given = {name: _shared(listening, pid) for name, listening in self._sockets.items()}
        return json.dumps({**self._settings, "sockets": given}).encode() + b"\n"

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()


def _host_of(endpoint: Endpoint) -> str:
    """Return the address at which clients reach a listener."""
    return address(endpoint.host) if ip_address(endpoint.host).is_unspecified else endpoint.host


def _shared(listening: socket.socket, pid: int) -> object:
    """Return what process `pid` needs to open the socket."""
    if sys.platform == "win32":
        return listening.share(pid).hex()
    return listening.fileno()


def _python() -> tuple[str, dict[str, str] | None]:
    """Return the Python executable and its environment.

    In a virtual environment on Windows, `sys.executable` is a launcher that starts Python as a
    child, so the socket would be shared with the wrong process. Like `multiprocessing`, we start
    Python directly and name the launcher in its environment.
    """
    base = getattr(sys, "_base_executable", sys.executable)
    if sys.platform != "win32" or base == sys.executable:
        return sys.executable, None
    return base, {**os.environ, "__PYVENV_LAUNCHER__": sys.executable}
