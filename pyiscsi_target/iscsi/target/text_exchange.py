"""Text requests after the login (RFC 7143 sections 11.10 and 11.11, appendix C).

Their main use is discovery. `SendTargets=All` in a discovery session returns the targets that the
initiator may use, and their addresses. Some login keys can also be negotiated again.

An exchange can take several requests and responses, because each side sends only what fits into one
PDU (C bit). Its PDUs have the same task tag, and all but the first and the last have a Target
Transfer Tag. There is one exchange at a time on a connection.
"""

from dataclasses import replace

from ..constants import CONTINUE, FINAL, RESERVED_TAG, RejectReason
from ..keys import REJECT, Negotiation, Phase, Sender
from ..pdu import TextRequest, TextResponse
from ..text import Pairs, ProtocolError, TextAssembler, decode_pairs, encode_pairs
from .login import LoginPolicy, LoginResult
from .responses import ResponseWriter

_TTT = 1  # one Target Transfer Tag suffices, because there is one exchange at a time


class TextExchange:
    """The text exchange of one connection. Responses are queued on `writer`.

    What it negotiates takes effect at its end. An exchange that is rejected, replaced by a new one
    or never finished changes nothing (section 7.12).
    """

    def __init__(
        self, policy: LoginPolicy, login_result: LoginResult, writer: ResponseWriter
    ) -> None:
        self._policy = policy
        self._agreement = login_result
        self._writer = writer
        self._reset()

    def _reset(self) -> None:
        self._itt = RESERVED_TAG
        self._assembler = TextAssembler()
        self._unsent = b""
        self._negotiation: Negotiation | None = None

    def receive(self, request: TextRequest, text: bytes) -> None:
        """Answer a request. Raises ProtocolError if it must be rejected."""
        try:
            self._receive(request, text)
        except ProtocolError:
            self._reset()
            raise

    def _receive(self, request: TextRequest, text: bytes) -> None:
        if request.flags & FINAL and request.flags & CONTINUE:
            raise ProtocolError(
                "the F bit and the C bit are both set", RejectReason.INVALID_PDU_FIELD
            )
        if request.ttt == RESERVED_TAG:
            self._reset()
            self._itt = request.itt
        elif request.ttt != _TTT or request.itt != self._itt:
            raise ProtocolError(
                "the task tags belong to no text exchange", RejectReason.INVALID_PDU_FIELD
            )
        if self._unsent:
            if text:
                raise ProtocolError("keys before the target's answer was complete")
            self._send(request)
            return
        whole = self._assembler.add(text, more=bool(request.flags & CONTINUE))
        if whole is None:
            self._respond(request, b"", flags=0)
        else:
            self._unsent = encode_pairs(self._answer(decode_pairs(whole)))
            self._send(request)

    def _answer(self, pairs: Pairs) -> Pairs:
        requested = [value for name, value in pairs if name == "SendTargets"]
        if len(requested) > 1:
            raise ProtocolError("SendTargets was sent twice")
        rest = [pair for pair in pairs if pair[0] != "SendTargets"]
        if self._negotiation is None:
            login_result = self._agreement
            self._negotiation = Negotiation(
                login_result.options.limits.offers(),
                replace(login_result.parameters),
                Sender.TARGET,
                login_result.discovery,
            )
        answers = self._negotiation.answer(rest, Phase.FULL_FEATURE)
        for value in requested:
            answers += self._send_targets(value)
        return answers

    def _apply(self) -> None:
        """Apply the negotiated values."""
        if self._negotiation is not None:
            self._agreement.parameters = parameters = self._negotiation.parameters
            self._writer.limit_lengths(
                parameters.max_send_data_segment_length, parameters.max_burst_length
            )

    def _send_targets(self, value: str) -> Pairs:
        """Answer SendTargets (appendix C).

        A discovery session can ask for `All` or for one target. A normal session can ask for its
        own target only, by name or with an empty value.
        """
        own_target = self._agreement.options.name
        name = None if value == "All" else value.lower() or own_target
        if (own_target is not None and name != own_target) or (not value and own_target is None):
            return [("SendTargets", REJECT)]
        answers: Pairs = []
        for target, addresses in self._policy.send_targets(self._agreement.initiator_name, name):
            answers.append(("TargetName", target))
            answers += [("TargetAddress", address) for address in addresses]
        if not answers and self._writer.is_traced:
            reason = self._policy.why_no_targets(self._agreement.initiator_name)
            self._writer.observer.no_targets_found(reason)
        return answers

    def _send(self, request: TextRequest) -> None:
        """Send as much of the answer as the initiator can receive in one PDU."""
        length = self._writer.max_segment_length
        chunk, self._unsent = self._unsent[:length], self._unsent[length:]
        if self._unsent:
            self._respond(request, chunk, flags=CONTINUE)
        elif request.flags & FINAL:
            self._apply()
            self._reset()
            self._respond(request, chunk, flags=FINAL)
        else:
            self._respond(request, chunk, flags=0)

    def _respond(self, request: TextRequest, data: bytes, flags: int) -> None:
        response = TextResponse(
            flags=flags,
            lun=request.lun,
            itt=request.itt,
            ttt=RESERVED_TAG if flags & FINAL else _TTT,
            stat_sn=self._writer.next_stat_sn(),
        )
        self._writer.queue(response, data)
