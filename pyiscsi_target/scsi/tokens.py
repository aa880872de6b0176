"""ROD tokens (SPC-4 clause 5.17.6): names for the data that a disk had at one moment.

The data is not saved. Instead, a token is revoked before anything changes it: by `range_locks` for
a write, and by the logical unit when its store, size or content changes.
"""

import asyncio
import secrets
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate

from . import limits
from .sense import Asc

TOKEN_BYTES = 512


@dataclass(eq=False, slots=True)
class Token:
    """A token and the blocks that it represents."""

    value: bytes
    ranges: list[tuple[int, int]]  # the first block and the block after the last
    timeout_s: float  # the token expires this long after its last use
    why_invalid: Asc | None = None
    timer: asyncio.TimerHandle | None = None

    def overlaps(self, first: int, end: int) -> bool:
        return any(its_first < end and first < its_end for its_first, its_end in self.ranges)


class Tokens:
    """The tokens of one disk.

    Invalid tokens are kept until they are evicted, so that errors can report why they are invalid.
    """

    __slots__ = ("_by_value", "_changed", "_reach", "starts")

    def __init__(self, changed: Callable[[], None]) -> None:
        """`changed` is called whenever the index of the valid tokens' ranges has changed."""
        self._by_value: dict[bytes, Token] = {}  # least recently used first
        self._changed = changed
        # An index of the valid tokens, so that their number does not slow down writes
        self.starts: list[int] = []  # the first block of each range, in ascending order
        self._reach: list[int] = []  # element i is the highest end among the ranges 0 to i

    def create(self, header: bytes, ranges: list[tuple[int, int]], timeout_s: float) -> Token:
        """Create a token whose value is `header` followed by random bytes.

        Windows never deletes its tokens, so this may evict the least recently used one.
        """
        token = Token(header + secrets.token_bytes(TOKEN_BYTES - len(header)), ranges, timeout_s)
        if len(self._by_value) >= limits.TOKENS_PER_DISK:
            oldest = self._by_value.pop(next(iter(self._by_value)))
            self.invalidate([oldest], Asc.TOKEN_CANCELLED)
        self.renew(token)
        self._update_index()
        return token

    def find(self, value: bytes) -> Token | None:
        return self._by_value.get(value)

    def renew(self, token: Token) -> None:
        """Restart the inactivity timeout of a valid token."""
        if token.timer is not None:
            token.timer.cancel()
        loop = asyncio.get_running_loop()
        token.timer = loop.call_later(token.timeout_s, self.invalidate, [token], Asc.TOKEN_EXPIRED)
        self._by_value.pop(token.value, None)
        self._by_value[token.value] = token

    def overlap(self, first: int, end: int) -> bool:
        """Return whether a valid token represents any of these blocks."""
        count = bisect_left(self.starts, end)
        return count > 0 and first < self._reach[count - 1]

    def revoke(self, first: int, end: int) -> None:
        """Revoke the tokens that represent any of these blocks."""
        if self.overlap(first, end):
            affected = [token for token in self._by_value.values() if token.overlaps(first, end)]
            self.invalidate(affected, Asc.TOKEN_REVOKED)

    def revoke_all(self) -> None:
        self.invalidate([*self._by_value.values()], Asc.TOKEN_REVOKED)

    def invalidate(self, tokens: list[Token], why: Asc) -> None:
        """Invalidate those of `tokens` that are still valid."""
        valid = [token for token in tokens if token.why_invalid is None]
        for token in valid:
            token.why_invalid, token.ranges = why, []
            if token.timer is not None:
                token.timer.cancel()
        if valid:
            self._update_index()

    def _update_index(self) -> None:
        ranges = sorted(
            block_range for token in self._by_value.values() for block_range in token.ranges
        )
        self.starts = [first for first, _ in ranges]
        self._reach = [*accumulate((end for _, end in ranges), max)]
        self._changed()
