"""Delivers one notification in a child process: the `on_problem` program, or `apprise_process`.

Notifications contain names that initiators choose, and URLs contain credentials. Both are therefore
passed as data, never as arguments. The program gets an email on its standard input, and the text in
its environment.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from hashlib import sha256
from threading import Thread

from ...util.printable import one_line

TIMEOUT_S = 60.0  # for a process
ENTRIES_MAX = 20  # per notification
_SUBJECT_LENGTH = 120
_OUTPUT_LENGTH = 500
_OUTPUT_GRACE_S = 1.0  # after the program exits; a background child may keep its pipe open
_DOMAIN = re.compile(r"[\w-]+(\.[\w-]+)*")


class Delivery:
    """Runs the processes. The methods that send block, and several may run at the same time."""

    def __init__(self) -> None:
        self._processes: set[subprocess.Popen[bytes]] = set()

    def kill(self) -> None:
        """Kill the processes that are running."""
        for process in list(self._processes):
            _kill(process)

    def to_program(self, program: Sequence[str], entries: Sequence[str]) -> tuple[int, str]:
        """Run the program, and return its exit status and the end of its output."""
        subject, text = _message(entries)
        variables = _variables(f"{one_line(socket.gethostname())}: {text}")
        return self._run(program, _mail(subject, text), variables, subprocess.STDOUT)

    def to_url(self, url: str, entries: Sequence[str]) -> tuple[int, str]:
        """Send the entries, or without any only check the URL. Return a status and a reason."""
        request = {"url": url}
        if entries:
            request["title"], request["body"] = _message(entries)
        # -P: do not import from the current directory. The Windows service runs with -I.
        python = sys.executable, "-I" if sys.flags.isolated else "-P"
        command = *python, "-m", f"{__package__}.apprise_process"
        status, reason = self._run(command, json.dumps(request).encode(), {}, subprocess.DEVNULL)
        if status and not reason:
            reason = f"the process exited with status {status}; check that Apprise is installed"
        return status, reason

    def _run(
        self, command: Sequence[str], data: bytes, variables: Mapping[str, str], stderr: int
    ) -> tuple[int, str]:
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env={**os.environ, **variables},
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            return 127, one_line(getattr(error, "strerror", None) or error)
        self._processes.add(process)
        output = bytearray()
        try:
            pipes = Thread(target=_communicate, args=(process, data, output), daemon=True)
            pipes.start()
            process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return 124, f"the process was terminated because it took longer than {TIMEOUT_S:.0f} s"
        finally:
            if process.returncode is None:
                _kill(process)
                process.wait()
            self._processes.discard(process)
        pipes.join(_OUTPUT_GRACE_S)
        printed = one_line(_decode(bytes(output)).strip())
        return process.returncode, printed[-_OUTPUT_LENGTH:]


def why_invalid(url: str) -> str | None:
    """Return why Apprise rejects a URL, or None. Sends nothing. Blocking."""
    status, reason = Delivery().to_url(url, ())
    return reason if status else None


def digest_of(url: str) -> str:
    """Return a value by which a command and the server can tell that they have the same URL."""
    return sha256(url.encode()).hexdigest()


def _decode(output: bytes) -> str:
    """Decode a program's output. Windows' console programs write it in the OEM code page."""
    try:
        return output.decode()
    except UnicodeDecodeError:
        return output.decode("oem" if sys.platform == "win32" else "utf-8", "replace")


def _communicate(process: subprocess.Popen[bytes], data: bytes, output: bytearray) -> None:
    """Write the program's input, then collect the end of its output until the pipe closes.

    Background children inherit the pipe. It stays open for them, or they would get SIGPIPE.
    """
    assert process.stdin is not None
    assert process.stdout is not None
    with suppress(OSError), process.stdin:  # the program need not read its input
        process.stdin.write(data)
    with process.stdout:
        while part := os.read(process.stdout.fileno(), 65536):
            output += part
            del output[: -4 * _OUTPUT_LENGTH]


def _message(entries: Sequence[str]) -> tuple[str, str]:
    """Return the subject and the text of a notification."""
    shown = [*entries[:ENTRIES_MAX]]
    if len(entries) > ENTRIES_MAX:
        shown.append(f"And {len(entries) - ENTRIES_MAX} more: see `pyiscsi-target status`.")
    first = one_line(entries[0].partition("\n")[0])
    if len(first) > _SUBJECT_LENGTH:
        first = f"{first[:_SUBJECT_LENGTH]}..."
    return f"{one_line(socket.gethostname())}: {first}", "\n\n".join(shown)


def _mail(subject: str, text: str) -> bytes:
    """Format a notification as an email."""
    domain = _mail_domain(socket.gethostname())
    mail = EmailMessage(policy=SMTP)
    mail["Subject"] = subject
    mail["From"] = f"pyiscsi-target@{domain}"
    mail["Date"] = formatdate(localtime=True)
    mail["Message-ID"] = make_msgid(domain=domain)
    mail.set_content(f"{text}\n")
    return mail.as_bytes()


def _mail_domain(host: str) -> str:
    """Return the host name in the form that an email address requires, if it has one."""
    with suppress(UnicodeError):
        if _DOMAIN.fullmatch(domain := host.encode("idna").decode()):
            return domain
    return "localhost"


def _variables(text: str) -> dict[str, str]:
    """Return the program's environment variables, escaping what the locale cannot encode."""
    encoding = sys.getfilesystemencoding()
    encodable = text.encode(encoding, "backslashreplace").decode(encoding)
    as_json = json.dumps({"text": text}, ensure_ascii=encodable != text)
    return {"PROBLEM_TEXT": encodable, "PROBLEM_JSON": as_json}


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the program and its children."""
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL)
