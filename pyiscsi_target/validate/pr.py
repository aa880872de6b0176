"""Persistent reservation requests as cluster nodes send them, with their expected results.

Like Windows, the nodes register with REGISTER AND IGNORE EXISTING KEY and reserve with type Write
Exclusive - Registrants Only, using the key of their nexus. Every function raises Failed if the
target responds unexpectedly.
"""

from collections.abc import Awaitable

from ..client import BadAnswer, CommandFailed, HeldReservation, ReservationType, Status
from ..scsi.sense import Asc
from .nodes import Nexus
from .outcome import Failed
from .wording import Attention, describe_attentions, describe_key, describe_keys

WE_RO = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY  # used by Windows and fence_scsi

REGISTRATION_PREEMPTED: Attention = Asc.REGISTRATIONS_PREEMPTED.value
RESERVATION_PREEMPTED: Attention = Asc.RESERVATIONS_PREEMPTED.value
RESERVATION_RELEASED: Attention = Asc.RESERVATIONS_RELEASED.value


async def done[T](nexus: Nexus, what: str, pending: Awaitable[T]) -> T:
    """Return the response to a request, which must be GOOD and well formed."""
    try:
        return await pending
    except CommandFailed as error:
        raise Failed(f"{what} by {nexus}: {error.result}", "GOOD") from None
    except BadAnswer as error:
        raise Failed(f"{what} by {nexus}: {error}", "data in the format defined by SPC-5") from None


async def refused(nexus: Nexus, what: str, pending: Awaitable[object]) -> None:
    """Check that a request fails with RESERVATION CONFLICT."""
    seen = "GOOD"
    try:
        await pending
    except CommandFailed as error:
        if error.result.status == Status.RESERVATION_CONFLICT:
            return
        seen = str(error.result)
    raise Failed(f"{what} by {nexus}: {seen}", "RESERVATION CONFLICT")


# Requests that must succeed


async def read_keys(nexus: Nexus) -> tuple[int, list[int]]:
    """Return PRGENERATION and the registered keys."""
    return await done(nexus, "READ KEYS", nexus.reservations.read_keys())


async def read_reservation(nexus: Nexus) -> HeldReservation | None:
    """Return the reservation, or None."""
    return await done(nexus, "READ RESERVATION", nexus.reservations.read_reservation())


async def register(nexus: Nexus, key: int | None = None) -> None:
    """Send REGISTER AND IGNORE EXISTING KEY. Key 0 unregisters."""
    key = nexus.key if key is None else key
    what = f"REGISTER AND IGNORE EXISTING KEY{'' if key else ' with key 0'}"
    await done(nexus, what, nexus.reservations.register_and_ignore(key))


async def reserve(nexus: Nexus) -> None:
    await done(nexus, "RESERVE", nexus.reservations.reserve(nexus.key, WE_RO))


async def hold(nexus: Nexus) -> None:
    """Register and reserve, so that the node owns the disk."""
    await register(nexus)
    await reserve(nexus)


async def release(nexus: Nexus) -> None:
    await done(nexus, "RELEASE", nexus.reservations.release(nexus.key, WE_RO))


async def clear(nexus: Nexus) -> None:
    """Send CLEAR, which also removes other initiators' registrations. See `Cluster.clear`."""
    await done(nexus, "CLEAR", nexus.reservations.clear(nexus.key))


async def preempt(nexus: Nexus, victim_key: int, *, abort: bool = False) -> None:
    """Send PREEMPT, or PREEMPT AND ABORT, against the nexuses registered with `victim_key`."""
    what = "PREEMPT AND ABORT" if abort else "PREEMPT"
    await done(nexus, what, nexus.reservations.preempt(nexus.key, victim_key, WE_RO, abort=abort))


# Expected state


async def expect_keys(nexus: Nexus, *keys: int) -> int:
    """Check that exactly these keys are registered, and return PRGENERATION."""
    generation, found = await read_keys(nexus)
    if sorted(found) != sorted(keys):
        raise Failed(f"READ KEYS by {nexus}: {describe_keys(found)}", describe_keys(keys))
    return generation


async def expect_holder(nexus: Nexus, key: int | None) -> None:
    """Check that `key` holds the reservation. None means that there is none."""
    found = await read_reservation(nexus)
    seen = None if found is None else (found.key, found.type)
    wanted = None if key is None else (key, int(WE_RO))
    if seen != wanted:
        raise Failed(f"READ RESERVATION by {nexus}: {_holding(seen)}", _holding(wanted))


def _holding(reservation: tuple[int, int] | None) -> str:
    if reservation is None:
        return "no reservation"
    return f"key {describe_key(reservation[0])}, type {reservation[1]}"


async def expect_attentions(nexus: Nexus, *codes: Attention) -> None:
    """Check that the nexus has received exactly these unit attentions since the last call."""
    received = await nexus.take_attentions()
    if received != list(codes):
        raise Failed(
            f"{nexus} received {describe_attentions(received)}", describe_attentions(codes)
        )
