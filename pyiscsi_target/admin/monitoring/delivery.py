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
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from enum import IntEnum
from hashlib import sha256
from threading import Thread
from typing import NamedTuple

from ...config.tables.notifications import Recipient
from ...util.long_lists import abbreviated
from ...util.printable import one_line

TIMEOUT_S = 60.0  # for a delivery process to finish
ENTRIES_MAX = 20  # per notification
_SUBJECT_LENGTH = 120
_TIMED_OUT = 124  # the exit status that timeout(1) uses
_OUTPUT_LENGTH = 500  # characters of a program's output that are shown
_OUTPUT_BYTES = 1 << 16  # bytes of a program's output that are kept
_OUTPUT_GRACE_S = 1.0  # after the program exits; a background child may keep its pipe open
_DOMAIN = re.compile(r"[\w-]+(\.[\w-]+)*")

# The key for all of a recipient's mailboxes or chats that are not listed separately.
ALL = ""


class Severity(IntEnum):
    """Apprise's message types. A message has the highest severity among its entries."""

    INFO = 0
    SUCCESS = 1
    WARNING = 2
    FAILURE = 3


class Entry(NamedTuple):
    """One paragraph of a notification."""

    text: str
    severity: Severity


TEST = [Entry("This is a test. Notifications are working.", Severity.INFO)]


class Delivery:
    """Runs the child processes that deliver notifications.

    The methods that send are blocking, and several may run at the same time.
    """

    def __init__(self) -> None:
        self.web_url: Callable[[], str | None] = lambda: None  # the web UI's URL, without a token
        self._processes: set[subprocess.Popen[bytes]] = set()

    def kill(self) -> None:
        """Kill the processes that are running."""
        for process in list(self._processes):
            _kill(process)

    def to_program(self, program: Sequence[str], entries: Sequence[Entry]) -> tuple[int, str]:
        """Run the program, and return its exit status and the end of its output."""
        message = _message(entries, self.web_url())
        text = f"{message['body']}\n\n{message['link']}".strip()
        variables = _variables(f"{one_line(socket.gethostname())}: {text}")
        mail = _mail(message["title"], text)
        status, output, failure = self._run(program, mail, variables, subprocess.STDOUT)
        return status, failure or one_line(output[-_OUTPUT_LENGTH:].strip())[-_OUTPUT_LENGTH:]

    def to_recipient(
        self, recipient: Recipient, entries: Mapping[str, Sequence[Entry]]
    ) -> dict[str, str]:
        """Send the entries for each target (a mailbox or chat), or without any only check the URL.

        Return the targets that have not received their entries, and why.
        """
        messages = {
            target: _message(target_entries, self.web_url())
            for target, target_entries in entries.items()
        }
        request = {"url": recipient.url, "path": recipient.path}
        # Apprise formats the messages for slack:// URLs itself.
        if recipient.service.schemes != ("slack",):
            request["format"] = recipient.service.key
        # -P: do not import from the current directory. The Windows service runs with -I.
        python = sys.executable, "-I" if sys.flags.isolated else "-P"
        command = *python, "-m", f"{__package__}.apprise_process"
        data = json.dumps({**request, "messages": messages}).encode()
        status, output, failure = self._run(command, data, {}, subprocess.DEVNULL)
        if status == _TIMED_OUT:
            failure = f"the service did not respond within {TIMEOUT_S:.0f} s"
        why = failure or f"the process exited with status {status}; check that Apprise is installed"
        for line in reversed(output.splitlines()):
            with suppress(ValueError):  # the process may have been killed in mid-line
                return {target: reason or why for target, reason in json.loads(line).items()}
        return {ALL: why}

    def _run(
        self, command: Sequence[str], data: bytes, variables: Mapping[str, str], stderr: int
    ) -> tuple[int, str, str]:
        """Return the exit status, the end of the output, and why the process did not finish."""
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
            return 127, "", one_line(getattr(error, "strerror", None) or error)
        self._processes.add(process)
        output, failure = bytearray(), ""
        pipes = Thread(target=_communicate, args=(process, data, output), daemon=True)
        try:
            pipes.start()
            process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            failure = f"the process was terminated because it took longer than {TIMEOUT_S:.0f} s"
        finally:
            if process.returncode is None:
                _kill(process)
                process.wait()
            self._processes.discard(process)
        pipes.join(_OUTPUT_GRACE_S)
        status = _TIMED_OUT if failure else process.returncode
        return status, _decode(bytes(output)).strip(), failure


def reason_of(failures: Mapping[str, str]) -> str:
    """Join the distinct reasons why the delivery to some mailboxes or chats has failed."""
    return "; ".join(dict.fromkeys(failures.values()))[:_OUTPUT_LENGTH]


def why_invalid(recipient: Recipient) -> str | None:
    """Return why Apprise rejects a URL, or None. Sends nothing. Blocking."""
    return reason_of(Delivery().to_recipient(recipient, {})) or None


def digest_of(url: str) -> str:
    """Return a value by which a command and the server can tell that they have the same URL."""
    return sha256(url.encode()).hexdigest()


def _decode(output: bytes) -> str:
    """Decode a program's output. Windows' console programs write it in the OEM code page."""
    return output.decode("oem" if sys.platform == "win32" else "utf-8", "replace")


def _communicate(process: subprocess.Popen[bytes], data: bytes, output: bytearray) -> None:
    """Write the program's input, then collect the end of its output until the pipe closes.

    Background children inherit the pipe. It is kept open for them, because they would otherwise get
    SIGPIPE.
    """
    assert process.stdin is not None
    assert process.stdout is not None
    with suppress(OSError), process.stdin:  # the program need not read its input
        process.stdin.write(data)
    with process.stdout:
        while part := os.read(process.stdout.fileno(), 65536):
            output += part
            del output[:-_OUTPUT_BYTES]


def _message(entries: Sequence[Entry], web_url: str | None) -> dict[str, str]:
    """Return a notification in the form that `apprise_process` takes."""
    texts = [entry.text for entry in entries]
    shown = abbreviated(texts, ENTRIES_MAX, "And {} more: see `pyiscsi-target status`.")
    first = one_line(shown[0].partition("\n")[0])
    if len(first) > _SUBJECT_LENGTH:
        first = f"{first[:_SUBJECT_LENGTH]}..."
    return {
        "title": f"{one_line(socket.gethostname())}: {first}",
        "body": "\n\n".join(shown),
        "type": max(entry.severity for entry in entries).name.lower(),
        "link": f"Web UI: {web_url}" if web_url else "",
    }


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
    """Return the host name as the domain of an email address, or "localhost" if it is invalid."""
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
