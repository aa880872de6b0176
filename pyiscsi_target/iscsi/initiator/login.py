"""The initiator's side of the login (RFC 7143 section 6.3).

`target.login` explains the stages. `InitiatorLogin` takes the header and text of each response, and
returns the flags and text of the next request.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from ..chap import AuthenticationFailure, ChapInitiator, Credentials
from ..constants import CONTINUE, TRANSIT, Stage
from ..keys import (
    CRC32C,
    KEYS,
    NONE,
    RESERVED_ANSWERS,
    Limits,
    Negotiation,
    Parameters,
    Phase,
    Sender,
    format_value,
)
from ..pdu import LoginResponse, stage_flags
from ..target.login import DISCOVERY, LOGIN_SEGMENT_LENGTH
from ..text import Pairs, ProtocolError, TextAssembler, decode_pairs, encode_pairs

STATUS_CLASS_MASK = 0xFF00


@dataclass(frozen=True, slots=True)
class InitiatorSettings:
    """The initiator's identity, the target (None for a discovery session), and the offered keys.

    The engine is strict by default, so that it can test targets. Without `strict`, it tolerates
    violations that are harmless at error recovery level 0: an ExpDataSN that does not count R2Ts
    (tgtd), and responses to commands that task management has aborted.
    """

    initiator_name: str
    target_name: str | None = None
    isid: bytes = b"\x80\x00\x00\x00\x00\x00"
    limits: Limits = field(default_factory=Limits)
    credentials: Credentials | None = None
    strict: bool = True


class LoginRefused(ProtocolError):
    """The target has refused the login with this status (section 11.13.5)."""

    def __init__(self, status: int, target_address: str | None = None) -> None:
        super().__init__(f"login refused with status {status:04x}h")
        self.status_code = status
        self.target_address = target_address


class InitiatorLogin:
    """The login of one connection. Once it is `done`, `parameters` has the results."""

    def __init__(self, settings: InitiatorSettings, random_bytes: Callable[[int], bytes]) -> None:
        self._settings = settings
        self._offers = settings.limits.offers()
        self.parameters = Parameters(max_recv_data_segment_length=LOGIN_SEGMENT_LENGTH)
        self._negotiation = Negotiation(
            self._offers, self.parameters, Sender.INITIATOR, settings.target_name is None
        )
        self._chap = (
            ChapInitiator(settings.credentials, random_bytes) if settings.credentials else None
        )
        self.stage = Stage.SECURITY
        self.done = False
        self._target_verified = False
        self._offered: set[str] = set()
        self._text = TextAssembler()
        self._last_flags = 0

    @property
    def declared(self) -> dict[str, str]:
        """The keys that the target has declared, such as TargetPortalGroupTag."""
        return {name: format_value(value) for name, value in self._negotiation.declared.items()}

    def begin(self) -> tuple[int, bytes]:
        """Return flags and data of the first request."""
        settings = self._settings
        pairs = [("InitiatorName", settings.initiator_name)]
        if settings.target_name is None:
            pairs.append(("SessionType", DISCOVERY))
        else:
            pairs += [("SessionType", "Normal"), ("TargetName", settings.target_name)]
        if self._chap is not None:
            return self._request([*pairs, ("AuthMethod", "CHAP")], None)
        return self._request([*pairs, ("AuthMethod", NONE)], Stage.OPERATIONAL)

    def receive(self, response: LoginResponse, data: bytes) -> tuple[int, bytes] | None:
        """Return flags and data of the next request, or None at the end of the login.

        Raises LoginRefused or ProtocolError.
        """
        if response.status & STATUS_CLASS_MASK:
            address = dict(decode_pairs(data)).get("TargetAddress") if data else None
            raise LoginRefused(response.status, address)
        self._check_flags(response.flags)
        whole = self._text.add(data, more=bool(response.flags & CONTINUE))
        if whole is None:
            return self._last_flags, b""
        return self._advance(response.flags, decode_pairs(whole))

    def _check_flags(self, flags: int) -> None:
        if ((flags >> 2) & 3) != self.stage:
            raise ProtocolError("CSG of the response does not match the request")
        if not flags & TRANSIT:
            return
        if flags & CONTINUE or not self._last_flags & TRANSIT:
            raise ProtocolError("the T bit is set without being requested, or with the C bit")
        if (flags & 3) != (self._last_flags & 3):
            raise ProtocolError("NSG of the response does not match the request")

    def _advance(self, flags: int, pairs: Pairs) -> tuple[int, bytes] | None:
        answers = self._process_keys(pairs)
        following = Stage(flags & 3) if flags & TRANSIT else None
        if following is Stage.FULL_FEATURE:
            self._finish()
            return None
        if following is Stage.OPERATIONAL:
            self.stage = following
            return self._request(self._operational_offers(), Stage.FULL_FEATURE)
        if self.stage is Stage.SECURITY:
            return self._request(answers, Stage.OPERATIONAL if self._may_leave_security() else None)
        return self._request(answers, Stage.FULL_FEATURE)

    def _may_leave_security(self) -> bool:
        return self._chap is None or self._chap.answered

    def _process_keys(self, pairs: Pairs) -> Pairs:
        """Record the target's answers. Return our answers to its own keys."""
        chap_keys = {name: value for name, value in pairs if name.startswith("CHAP_")}
        answers: Pairs = []
        others: Pairs = []
        for name, value in pairs:
            if name == "AuthMethod":
                answers += self._process_method(value)
            elif name in self._offered:
                self._record(name, value)
            elif name not in chap_keys and value not in RESERVED_ANSWERS:
                others.append((name, value))
        if self._chap is not None and chap_keys:
            answers += self._process_chap(self._chap, chap_keys)
        phase = Phase.SECURITY if self.stage is Stage.SECURITY else Phase.OPERATIONAL
        return answers + self._negotiation.answer(others, phase)

    def _process_method(self, method: str) -> Pairs:
        wanted = NONE if self._chap is None else "CHAP"
        if method != wanted:
            raise AuthenticationFailure(
                f"the target chose AuthMethod={method[:32]} instead of {wanted}"
            )
        return [] if self._chap is None else self._chap.begin()

    def _process_chap(self, chap: ChapInitiator, keys: dict[str, str]) -> Pairs:
        try:
            if not chap.answered:
                return chap.respond(keys)
            chap.verify(keys)
        except ValueError as error:
            raise AuthenticationFailure(f"CHAP: {error}") from None
        self._target_verified = True
        return []

    def _record(self, name: str, text: str) -> None:
        """Record the answer to our offer, or raise ProtocolError if it is invalid (section 6.2)."""
        key = KEYS[name]
        self._offered.remove(name)
        if text in RESERVED_ANSWERS:
            return  # the default stays in force
        try:
            value = key.parse(text)
        except ValueError as error:
            raise ProtocolError(f"{name}: {error}") from None
        assert key.result is not None
        if key.result(self._offers[name], value) != value:
            raise ProtocolError(
                f"{name}={text} is not a possible answer to {format_value(self._offers[name])}"
            )
        self.parameters.record(name, value)

    def _operational_offers(self) -> Pairs:
        discovery = self._settings.target_name is None
        limit = self._settings.limits.max_recv_data_segment_length
        names = [n for n in self._offers if not (discovery and KEYS[n].normal_session_only)]
        self._offered.update(names)
        pairs = [(name, format_value(self._offers[name])) for name in names]
        return [*pairs, ("MaxRecvDataSegmentLength", str(limit))]

    def _request(self, pairs: Pairs, following: Stage | None) -> tuple[int, bytes]:
        flags = self.stage << 2
        if following is not None:
            flags = TRANSIT | stage_flags(self.stage, following)
        self._last_flags = flags
        data = encode_pairs(pairs)
        if len(data) > LOGIN_SEGMENT_LENGTH:  # only answers to the target's keys can be this long
            raise ProtocolError("the target has sent too many keys to answer")
        return flags, data

    def _finish(self) -> None:
        credentials = self._settings.credentials
        if credentials and credentials.mutual_secret is not None and not self._target_verified:
            raise AuthenticationFailure("the target did not authenticate itself")
        limits = self._settings.limits
        for name, agreed in (
            (limits.header_digest, self.parameters.header_digest),
            (limits.data_digest, self.parameters.data_digest),
        ):
            if not agreed and name == CRC32C:
                raise ProtocolError("the target does not support the required digest")
        self.parameters.max_recv_data_segment_length = limits.max_recv_data_segment_length
        self.stage = Stage.FULL_FEATURE
        self.done = True
