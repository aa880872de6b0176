"""The initiators that were refused lately, so that the operator can admit one of them.

Anybody can be refused, under any name and as often as they like. So the list has one entry for each
name, address and target. When it is full, the address with the most entries loses its oldest one.
"""

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from ...config.iscsi_names import normalise
from ...iscsi.constants import LoginStatus
from ...iscsi.target.login import NO_TARGET
from ...log import iso_time
from ...util.printable import one_line

REFUSALS_MAX = 64
ADMIT_HINT = "to admit it, run: pyiscsi-target allow CONFIG --last"
# Other failures are violations of the protocol, or pass by themselves.
STATUSES = frozenset(
    {
        LoginStatus.AUTHENTICATION_FAILURE,
        LoginStatus.AUTHORIZATION_FAILURE,
        LoginStatus.NOT_FOUND,
        LoginStatus.OUT_OF_RESOURCES,
    }
)
_NOT_FOUND = LoginStatus.NOT_FOUND.name.lower()


@dataclass(frozen=True, slots=True)
class Refusal:
    """An initiator that was refused, or that found no target in a discovery."""

    initiator: str
    address: str
    target: str  # or NO_TARGET
    reason: str
    time: str  # ISO 8601
    status: str  # the name of the login status: authorization_failure, ...


class Refusals:
    """The last refusal of each initiator at each target, newest last."""

    def __init__(self) -> None:
        self._refusals: dict[tuple[str, str, str], Refusal] = {}

    def __iter__(self) -> Iterator[Refusal]:
        return iter(self._refusals.values())

    def add(
        self,
        initiator: str,
        address: str,
        target: str,
        reason: str,
        status: LoginStatus = LoginStatus.AUTHORIZATION_FAILURE,
    ) -> None:
        """The login has checked the names, so they are short and printable."""
        key = initiator, address, target
        self._refusals.pop(key, None)
        if len(self._refusals) >= REFUSALS_MAX:
            ((busiest, _),) = Counter(one.address for one in self).most_common(1)
            del self._refusals[next(key for key in self._refusals if key[1] == busiest)]
        self._refusals[key] = Refusal(
            initiator,
            address,
            target,
            one_line(reason),
            iso_time(time.time()),
            status.name.lower(),
        )

    def forget(self, initiator: str, address: str, target: str) -> None:
        """The initiator has logged in to a target, so it has also found the right name.

        Other targets may still refuse it.
        """
        for key, refusal in list(self._refusals.items()):
            is_solved = (
                normalise(refusal.target) in (target, NO_TARGET, "") or refusal.status == _NOT_FOUND
            )
            if key[:2] == (initiator, address) and is_solved:
                del self._refusals[key]
