"""Relays input and output, so that the unprivileged command never has root's terminal.

With the terminal, a process could read what root types later, or type commands for root. The child
writes to pipes, and asks for input when it needs some, so that it takes none from the shell.
"""

import base64
import codecs
import errno
import getpass
import io
import os
import re
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TextIO

from .channel import Declined, Operations, ask_root

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_STDIN, _STDOUT, _STDERR = 0, 1, 2
_CHUNK_BYTES = 1 << 16
_MAX_PIPE_BYTES = 1 << 20  # the default of fs.pipe-max-size
_LOCAL_FLAGS = 3  # an index in the result of `tcgetattr`

# The escape sequences that pass: colors, cursor movements and erasing, as in a progress bar. Others
# can make a terminal type an answer, or set its clipboard.
_HARMLESS = r"\x1b\[[0-9;]{0,64}[mABHJK]|\x1b\[\?25[hl]"
_CONTROL = re.compile(rf"({_HARMLESS})|[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_UNFINISHED = re.compile(r"\x1b(\[\??[0-9;]{0,64})?\Z")


class OutputFilter:
    """Replaces the control characters in a stream that are not part of a harmless sequence."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._decoder = codecs.getincrementaldecoder(encoding)("replace")
        self._held = ""

    def feed(self, data: bytes) -> bytes:
        text = self._held + self._decoder.decode(data)
        unfinished = _UNFINISHED.search(text)
        self._held = unfinished[0] if unfinished else ""
        text = text.removesuffix(self._held)
        return _CONTROL.sub(lambda found: found[1] or "?", text).encode(self._encoding, "replace")


class Relay:
    """Relays the child's standard streams through the parent. Create it before the fork."""

    def __init__(self) -> None:
        assert sys.platform == "linux"  # for mypy
        # Open /dev/null for each closed standard stream, so that no pipe gets its number.
        for number in (_STDIN, _STDOUT, _STDERR):
            if not os.path.exists(number):
                os.open(os.devnull, os.O_RDWR)
        self.error: OSError | None = None
        """The error that caused output to be lost, other than a reader closing its pipe."""
        self._encoding = sys.stdout.encoding if sys.stdout else "utf-8"
        self._targets: dict[int, tuple[int, OutputFilter]] = {}
        self._writing_ends = {_STDOUT: self._pipe_to(_STDOUT)}
        if os.path.sameopenfile(_STDOUT, _STDERR):  # one pipe keeps the lines in order
            self._writing_ends[_STDERR] = self._writing_ends[_STDOUT]
        else:
            self._writing_ends[_STDERR] = self._pipe_to(_STDERR)
        self._saved_modes: list[Any] | None = None

    def _pipe_to(self, target: int) -> int:
        reading_end, writing_end = os.pipe()
        os.set_blocking(reading_end, False)
        # Let the service's user reopen the pipe, for an argument such as /dev/stdout.
        os.fchmod(writing_end, 0o622)
        self._targets[reading_end] = (target, OutputFilter(self._encoding))
        return writing_end

    # In the unprivileged child

    def attach_child(self) -> None:
        """Connect the child's standard streams to the relay.

        Their `isatty` still reports whether root's original streams are terminals.
        """
        is_terminal = [os.isatty(number) for number in (_STDIN, _STDOUT, _STDERR)]
        os.dup2(os.open(os.devnull, os.O_RDONLY), _STDIN)
        for number, writing_end in self._writing_ends.items():
            os.dup2(writing_end, number)
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_Input(is_terminal[_STDIN])), self._encoding)
        sys.stdout = self._text_stream(_STDOUT, is_terminal[_STDOUT], "strict")
        sys.stderr = self._text_stream(_STDERR, is_terminal[_STDERR], "backslashreplace")
        vars(getpass)["getpass"] = _read_secret
        vars(os)["get_terminal_size"] = lambda number=_STDOUT: os.terminal_size(
            ask_root("terminal_size", number)
        )

    def _text_stream(self, number: int, is_terminal: bool, errors: str) -> TextIO:
        output = io.BufferedWriter(_Output(number, is_terminal))
        return io.TextIOWrapper(output, self._encoding, errors, line_buffering=True)

    # In the root parent

    @contextmanager
    def relaying(self) -> Iterator[None]:
        """Relay during the block, and then copy the remaining output and restore the terminal."""
        for writing_end in set(self._writing_ends.values()):
            os.close(writing_end)
        try:
            yield
        finally:
            # Copy only what each pipe holds now: a program that the child started may keep it open.
            for pipe in [*self._targets]:
                self._copy(pipe, _MAX_PIPE_BYTES)
            self.set_echo(True)

    def wait(self, events: dict[int, int]) -> set[int]:
        """Copy the child's output until any of `events` occurs, and return the ready descriptors.

        `events` maps descriptors to `poll` event masks.
        """
        assert sys.platform == "linux"  # for mypy
        while True:
            poll = select.poll()
            for descriptor, event in (dict.fromkeys(self._targets, select.POLLIN) | events).items():
                poll.register(descriptor, event)
            ready = {descriptor for descriptor, _ in poll.poll()}
            for pipe in ready & self._targets.keys():
                self._copy(pipe, _CHUNK_BYTES)
            if found := ready & events.keys():
                return found

    def _copy(self, pipe: int, limit_bytes: int) -> None:
        target, output_filter = self._targets[pipe]
        try:
            data = os.read(pipe, limit_bytes)
        except BlockingIOError:
            return
        try:
            _write_all(target, output_filter.feed(data))
        except OSError as error:
            if error.errno != errno.EPIPE:
                self.error = error
            data = b""
        # The output has ended or cannot be written. Closing the pipe makes the child's further
        # writes fail.
        if not data:
            del self._targets[pipe]
            os.close(pipe)

    def operations(self, request: int) -> Operations:
        """Return the terminal operations that the child can request over the socket `request`."""
        return {
            "read": lambda limit_bytes: self._read(limit_bytes, request),
            "set_echo": self.set_echo,
            "terminal_size": lambda number: [*os.get_terminal_size(_standard(number))],
        }

    def _read(self, limit_bytes: int, request: int) -> str:
        assert sys.platform == "linux"  # for mypy
        if request in self.wait({_STDIN: select.POLLIN, request: select.POLLHUP}):
            raise Declined  # the child has given up, as after Ctrl-C
        return base64.b64encode(os.read(_STDIN, min(limit_bytes, _CHUNK_BYTES))).decode()

    def set_echo(self, is_on: bool) -> None:
        """Hide what the user types, or restore the terminal's modes."""
        assert sys.platform == "linux"  # for mypy
        import termios

        with suppress(termios.error):  # not a terminal
            if is_on and self._saved_modes is not None:
                modes, self._saved_modes = self._saved_modes, None
                termios.tcsetattr(_STDIN, termios.TCSADRAIN, modes)
            elif not is_on and self._saved_modes is None:
                modes = termios.tcgetattr(_STDIN)
                self._saved_modes = [*modes]
                modes[_LOCAL_FLAGS] &= ~termios.ECHO
                termios.tcsetattr(_STDIN, termios.TCSADRAIN, modes)


def _standard(number: int) -> int:
    if number not in (_STDIN, _STDOUT, _STDERR):
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
    return number


def _write_all(target: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(target, data) :]
        except BlockingIOError:  # another program has made the terminal non-blocking
            select.select([], [target], [])


class _Input(io.RawIOBase):
    def __init__(self, is_terminal: bool) -> None:
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        data = base64.b64decode(ask_root("read", len(view)))
        view[: len(data)] = data
        return len(data)


class _Output(io.FileIO):
    def __init__(self, number: int, is_terminal: bool) -> None:
        super().__init__(number, "w", closefd=False)
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal


def _read_secret(prompt: str = "", stream: TextIO | None = None) -> str:
    """Read a secret through the parent. This replaces `getpass`, which would open the terminal."""
    stream = stream or sys.stderr
    ask_root("set_echo", False)
    try:
        stream.write(prompt)
        stream.flush()
        line = sys.stdin.readline()
    finally:
        ask_root("set_echo", True)
    if not line:
        raise EOFError
    stream.write("\n")
    return line.removesuffix("\n")
