"""Numbering and sending the Login Responses (RFC 7143 sections 11.12 and 11.13).

The rules of the login are in `login`. A login ends in two steps: `receive` returns its result, and
`accept` sends the final response. In between, the server opens the session and closes the one that
it replaces. The login does not wait for commands that the old session left on a disk. Instead,
commands that overlap them wait (`scsi.scheduling`).
"""

from collections.abc import Callable

from ..command_window import CommandWindow
from ..pdu import LoginRequest, LoginResponse
from ..text import ProtocolError, encode_pairs
from .login import LoginPolicy, LoginResult, Reply, TargetLogin, TargetMoved
from .responses import ResponseWriter

LOGIN_REQUESTS_MAX = 64  # per login, so that an endless login fails
_STAGE_BITS = 0x0C


class LoginPhase:
    """The login phase of one connection. Responses are queued on `writer`."""

    def __init__(
        self, policy: LoginPolicy, random_bytes: Callable[[int], bytes], writer: ResponseWriter
    ) -> None:
        self._login = TargetLogin(policy, random_bytes)
        self._writer = writer
        self._requests = 0
        self._request = LoginRequest()
        self._final: Reply | None = None

    @property
    def begun(self) -> bool:
        """Whether a Login Request has arrived."""
        return self._requests > 0

    @property
    def initiator_name(self) -> str:
        """The initiator's name; empty before the first request."""
        return self._login.initiator_name

    @property
    def target_name(self) -> str:
        """The target's name, or NO_TARGET; empty before the first request."""
        return self._login.target_name

    @property
    def held(self) -> bool:
        """Whether the response to the last request is deferred until `resume` or `refuse`."""
        return self._login.held is not None

    def receive(self, request: LoginRequest, data: bytes) -> LoginResult | None:
        """Respond to a request, or return the result of the login if it was the last request.

        If the login is `held` afterwards, no response has been sent. Raises ProtocolError.
        """
        self._requests += 1
        if self._final is not None:
            raise ProtocolError("a Login Request after the last one")
        if self._requests > LOGIN_REQUESTS_MAX:
            raise ProtocolError(f"more than {LOGIN_REQUESTS_MAX} Login Requests")
        if self._requests == 1:
            # A login to an existing session must not move its command window. The depth -1 gives a
            # MaxCmdSN below ExpCmdSN - 1, which initiators ignore (section 4.2.2.1).
            self._writer.window = CommandWindow(request.cmd_sn, -1 if request.tsih else 1)
            # Any first StatSN is valid (section 11.13.4), but DiscUtils accepts only its own
            # ExpStatSN.
            self._writer.stat_sn = request.exp_stat_sn
        self._request = request
        reply = self._login.receive(request, data)
        return None if reply is None else self._answer(reply)

    def resume(self) -> LoginResult | None:
        """Process the deferred request, like `receive`."""
        return self._answer(self._login.resume())

    def _answer(self, reply: Reply) -> LoginResult | None:
        if reply.agreed:
            self._final = reply
            return self._login.login_result
        self._respond(reply.flags, reply.data)
        return None

    def accept(self, tsih: int, window: CommandWindow | None = None) -> LoginResult:
        """Send the final Login Response.

        If the session has other connections, `window` is its command window.
        """
        login_result = self._login.login_result
        assert self._final is not None
        assert login_result is not None
        if window is None:
            self._writer.window.widen(login_result.options.queue_depth)
        else:
            self._writer.window = window
        self._respond(self._final.flags, self._final.data, tsih=tsih)
        return login_result

    def refuse(self, error: ProtocolError) -> None:
        """Send the response that ends the login, unless the peer has never sent a request."""
        pairs = [("TargetAddress", error.address)] if isinstance(error, TargetMoved) else []
        if self.begun:
            self._respond(
                self._request.flags & _STAGE_BITS, encode_pairs(pairs), status=error.status
            )

    def _respond(self, flags: int, data: bytes = b"", status: int = 0, tsih: int = 0) -> None:
        response = LoginResponse(
            flags=flags,
            isid=self._request.isid,
            tsih=tsih or self._request.tsih,
            itt=self._request.itt,
            stat_sn=self._writer.next_stat_sn(),
            status=status,
        )
        self._writer.queue(response, data)
