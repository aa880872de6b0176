"""Persistent reservations (SPC-5 5.14): `change` maps a state and a request to a Change.

The functions here are pure. `LogicalUnit.change_reservations` persists the new state, commits it,
queues the unit attentions and aborts tasks, in that order.

A registrant is identified not by its session but by its initiator port name (which contains the
ISID) and relative target port, so a registration survives a logout, a lost connection and a
restart. A target has one target port per portal, and the server stores their numbers so that
editing the configuration does not change them. A disk that is mapped to several targets has a
single state.

If a disk's stored state cannot be read, its reservations are lost (SPC-4 clause 5.13.5.3). Every
command that accesses data then fails with PERSISTENT RESERVATION INFORMATION LOST, until an
initiator sends REPLACE LOST RESERVATION or the administrator clears the state. A node may have been
fenced, and assuming "no reservation" could let two nodes write.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, auto
from typing import Protocol

from ..util.errors import ExpectedError
from .sense import (
    Asc,
    ReservationConflict,
    ScsiError,
    SenseKey,
    invalid_cdb_field,
    invalid_parameter_field,
)
from .transport_ids import device_name

NexusKey = tuple[str, int]  # initiator port name, relative target port: `Nexus.key`

# Registrations beyond this number are rejected, because the state is saved as a whole and must stay
# small.
REGISTRATIONS_MAXIMUM = 1024

GENERATION_MASK = 0xFFFF_FFFF


class Access(Enum):
    """How a command accesses the disk. This is a column of the command table.

    It determines whether another nexus's reservation forbids the command. For persistent
    reservations see SPC-5 tables 71 and 72 and SBC-4 table 15; for RESERVE see SPC-2 table 10.
    """

    ALWAYS = auto()  # no reservation forbids the command
    UNLESS_RESERVED = auto()  # only a RESERVE forbids the command
    READS = auto()  # forbidden by RESERVE and by the exclusive access types
    WRITES = auto()  # forbidden by RESERVE, by all persistent types, and by write protection
    CONTROLS = auto()  # conflicts like WRITES, but the command writes no blocks
    RESERVE = auto()  # RESERVE, forbidden by RESERVE and by any registration (SPC-2 clause 5.5.1)
    RELEASE = auto()  # RELEASE, forbidden by any registration
    PERSISTENT = auto()  # PERSISTENT RESERVE IN and OUT, which RESERVE forbids even to its holder


# The commands that a RESERVE of another nexus does not forbid.
PASSES_RESERVE = frozenset({Access.ALWAYS, Access.RELEASE})
_PASSES_PERSISTENT = frozenset({Access.ALWAYS, Access.UNLESS_RESERVED, Access.PERSISTENT})
_COMPATIBLE = frozenset({Access.RESERVE, Access.RELEASE})


class ServiceAction(IntEnum):
    """PERSISTENT RESERVE OUT service actions (SPC-5 clause 6.17)."""

    REGISTER = 0x00
    RESERVE = 0x01
    RELEASE = 0x02
    CLEAR = 0x03
    PREEMPT = 0x04
    PREEMPT_AND_ABORT = 0x05
    REGISTER_AND_IGNORE_EXISTING_KEY = 0x06
    REGISTER_AND_MOVE = 0x07
    REPLACE_LOST_RESERVATION = 0x08


class ReservationType(IntEnum):
    """The TYPE field (SPC-5 clause 6.16.3.4)."""

    WRITE_EXCLUSIVE = 0x1
    EXCLUSIVE_ACCESS = 0x3
    WRITE_EXCLUSIVE_REGISTRANTS_ONLY = 0x5
    EXCLUSIVE_ACCESS_REGISTRANTS_ONLY = 0x6
    WRITE_EXCLUSIVE_ALL_REGISTRANTS = 0x7
    EXCLUSIVE_ACCESS_ALL_REGISTRANTS = 0x8


_REGISTERING = frozenset({ServiceAction.REGISTER, ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY})
_TYPES = frozenset(ReservationType)
_EXCLUSIVE_ACCESS = frozenset(
    {
        ReservationType.EXCLUSIVE_ACCESS,
        ReservationType.EXCLUSIVE_ACCESS_REGISTRANTS_ONLY,
        ReservationType.EXCLUSIVE_ACCESS_ALL_REGISTRANTS,
    }
)
_REGISTRANTS_ONLY = frozenset(
    {
        ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY,
        ReservationType.EXCLUSIVE_ACCESS_REGISTRANTS_ONLY,
    }
)
_ALL_REGISTRANTS = frozenset(
    {
        ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS,
        ReservationType.EXCLUSIVE_ACCESS_ALL_REGISTRANTS,
    }
)
# The types that give every registrant the holder's access, so a release matters to all of them.
_FOR_REGISTRANTS = _REGISTRANTS_ONLY | _ALL_REGISTRANTS


@dataclass(frozen=True, slots=True)
class Reservation:
    """The persistent reservation of a logical unit; `holder` is None if all registrants hold it."""

    type: ReservationType
    holder: NexusKey | None

    @property
    def held_by_all(self) -> bool:
        """Whether every registrant is a reservation holder."""
        return self.type in _ALL_REGISTRANTS


@dataclass(frozen=True, slots=True)
class State:
    """The registrations and the reservation of one logical unit.

    - `registrations`: the reservation key of each registered nexus, never zero
    - `generation`: PRGENERATION, which counts the changes
    - `aptpl`: the APTPL bit, which is only reported, because the state always survives a power loss
    - `lost`: the stored state could not be read, so all access is denied (SPC-4 clause 5.13.5.3.2)
    """

    registrations: Mapping[NexusKey, int] = field(default_factory=dict)
    reservation: Reservation | None = None
    generation: int = 0
    aptpl: bool = False
    lost: bool = False

    @property
    def holder_name(self) -> str | None:
        """The reservation holder's name, for display."""
        if self.reservation is None:
            return None
        holder = self.reservation.holder
        return "all registrants" if holder is None else device_name(holder[0])

    @property
    def holders(self) -> set[str]:
        """The names of the initiators that hold the reservation."""
        return {device_name(nexus[0]) for nexus in self.registrations if self.is_holder(nexus)}

    def is_holder(self, nexus: NexusKey) -> bool:
        """Whether the nexus is a persistent reservation holder (SPC-5 clause 5.14.10)."""
        if self.reservation is None:
            return False
        if self.reservation.held_by_all:
            return nexus in self.registrations
        return self.reservation.holder == nexus

    def has_full_access(self, nexus: NexusKey) -> bool:
        """Whether the reservation allows the nexus to send every command (SPC-5 table 70)."""
        if self.reservation is not None and self.reservation.type in _FOR_REGISTRANTS:
            return nexus in self.registrations
        return self.is_holder(nexus)

    @property
    def unrestricted(self) -> frozenset[NexusKey] | None:
        """The nexuses that may send every command, or None if all of them may.

        The set is empty if there are registrations but no reservation, because RESERVE and RELEASE
        conflict with registrations.
        """
        if not self.registrations:
            return frozenset() if self.lost else None
        return frozenset(filter(self.has_full_access, self.registrations))

    def conflicts(self, nexus: NexusKey, access: Access) -> bool:
        """Whether a command of the nexus ends in RESERVATION CONFLICT.

        A nexus with full access may send RESERVE and RELEASE, which then change nothing (SPC-5
        clause 5.14.3, announced by the CRH bit).
        """
        if not self.registrations or self.has_full_access(nexus):
            return False
        if access in _COMPATIBLE:
            return True
        if self.reservation is None or access in _PASSES_PERSISTENT:
            return False
        return access is not Access.READS or self.reservation.type in _EXCLUSIVE_ACCESS


NOTHING = State()


class ReservationsNotSaved(ExpectedError):
    """The new state could not be persisted, so the old state remains in effect."""


class ReservationStore(Protocol):
    """Persists the reservations of logical units by name."""

    async def save(self, name: str, state: State) -> None:
        """Make `state` durable. Raises ReservationsNotSaved."""
        ...


@dataclass(frozen=True, slots=True)
class Request:
    """A decoded PERSISTENT RESERVE OUT (SPC-5 clause 6.17).

    - `key`, `action_key`: RESERVATION KEY and SERVICE ACTION RESERVATION KEY
    - `scope_and_type`: byte 2 of the CDB
    - `initiator_ports`: the ports that SPEC_I_PT=1 lists, None if SPEC_I_PT=0
    - `destination`, `unregister`: only for REGISTER AND MOVE
    """

    action: ServiceAction
    key: int = 0
    action_key: int = 0
    scope_and_type: int = 0
    aptpl: bool = False
    all_target_ports: bool = False
    initiator_ports: tuple[str, ...] | None = None
    destination: NexusKey | None = None
    unregister: bool = False

    @property
    def name(self) -> str:
        """The name of the action in log events."""
        if self.action in _REGISTERING:
            return "register" if self.action_key else "unregister"
        return self.action.name.lower()


@dataclass(frozen=True, slots=True)
class Change:
    """The effect of a request: the new state, the unit attentions, and the nexuses to abort."""

    state: State
    attentions: Mapping[NexusKey, Asc] = field(default_factory=dict)
    aborts: frozenset[NexusKey] = frozenset()


def change(
    state: State, requester: NexusKey, request: Request, target_ports: Collection[int] = ()
) -> Change:
    """Compute the effect of a request from `requester`.

    `target_ports` are the relative target ports through which the logical unit can be reached.
    Raises ReservationConflict, and ScsiError for an invalid parameter.
    """
    ports = {*target_ports, requester[1]}
    return _ACTIONS[request.action](state, requester, request, ports)


# Registering (SPC-5 clause 5.14.7)


def _register(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    """REGISTER (SPC-5 table 73). The key must be the registered one, or zero if there is none."""
    registered = state.registrations
    held = registered.get(requester)
    if request.key != (held or 0):
        raise ReservationConflict
    if held is None and not request.action_key:
        return Change(state)
    own = _nexuses_of(requester[0], request, requester, ports)
    # With ALL_TG_PT=1 the request applies to every target port, and any conflict rejects it.
    if any(registered.get(nexus, request.key) != request.key for nexus in own):
        raise ReservationConflict
    if held is not None:
        if request.initiator_ports is not None:
            raise invalid_parameter_field(20, 3)
        return _set_keys(state, requester, request, [nexus for nexus in own if nexus in registered])
    for name in request.initiator_ports or ():
        listed = _nexuses_of(name, request, requester, ports)
        if any(nexus in registered for nexus in listed if nexus not in own):
            raise invalid_parameter_field(24, 7)
        own += listed
    return _set_keys(state, requester, request, own)


def _register_and_ignore(
    state: State, requester: NexusKey, request: Request, ports: set[int]
) -> Change:
    """REGISTER AND IGNORE EXISTING KEY (SPC-5 table 74): replace or remove any existing key."""
    own = _nexuses_of(requester[0], request, requester, ports)
    if not request.action_key:
        own = [nexus for nexus in own if nexus in state.registrations]
        if not own:
            return Change(state)
    return _set_keys(state, requester, request, own)


def _nexuses_of(
    name: str, request: Request, requester: NexusKey, ports: set[int]
) -> list[NexusKey]:
    """Return the nexuses that a request registers for the initiator port `name`.

    With ALL_TG_PT=1 there is one for each target port, and otherwise only that of the requester's
    target port.
    """
    if request.all_target_ports:
        return [(name, port) for port in sorted(ports)]
    return [(name, requester[1])]


def _set_keys(
    state: State, requester: NexusKey, request: Request, nexuses: list[NexusKey]
) -> Change:
    state = _next_generation(replace(state, aptpl=request.aptpl))
    if request.action_key:
        return Change(_with_keys(state, dict.fromkeys(nexuses, request.action_key)))
    return _unregister(state, requester, nexuses)


def _with_keys(state: State, keys: Mapping[NexusKey, int]) -> State:
    registrations = {**state.registrations, **keys}
    if len(registrations) > max(REGISTRATIONS_MAXIMUM, len(state.registrations)):
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INSUFFICIENT_REGISTRATION_RESOURCES)
    return replace(state, registrations=registrations)


def _unregister(state: State, requester: NexusKey, nexuses: list[NexusKey]) -> Change:
    """Remove registrations, and the reservation if no holder remains (SPC-5 clause 5.14.11.3)."""
    remaining = {n: key for n, key in state.registrations.items() if n not in nexuses}
    reservation = state.reservation
    attentions: Mapping[NexusKey, Asc] = {}
    if reservation is not None and not _still_held(reservation, remaining):
        if reservation.type in _REGISTRANTS_ONLY:
            attentions = _attentions_for(remaining, requester, Asc.RESERVATIONS_RELEASED)
        reservation = None
    return Change(replace(state, registrations=remaining, reservation=reservation), attentions)


def _still_held(reservation: Reservation, registrations: Mapping[NexusKey, int]) -> bool:
    if reservation.held_by_all:
        return bool(registrations)
    return reservation.holder in registrations


def _register_and_move(
    state: State, requester: NexusKey, request: Request, ports: set[int]
) -> Change:
    """Register another nexus and make it the holder (SPC-5 clause 5.14.8)."""
    _check_key(state, requester, request)
    reservation, destination = state.reservation, request.destination
    if reservation is None:
        raise invalid_cdb_field(1, 4)
    if reservation.held_by_all or reservation.holder != requester:
        raise ReservationConflict
    if not request.action_key:
        raise invalid_parameter_field(8, 7)
    assert destination is not None
    if destination[1] not in ports:
        raise invalid_parameter_field(18, 7)
    if destination[0] == requester[0]:
        raise invalid_parameter_field(24, 7)
    moved = _with_keys(state, {destination: request.action_key})
    registrations = dict(moved.registrations)
    if request.unregister:
        del registrations[requester]
    return Change(
        State(
            registrations,
            replace(reservation, holder=destination),
            _next_generation(state).generation,
            request.aptpl,
        )
    )


# Reserving and releasing (SPC-5 clauses 5.14.9 and 5.14.11)


def _reserve(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    _check_key(state, requester, request)
    wanted = _type_of(request)
    if state.reservation is None:
        return Change(replace(state, reservation=_reservation(wanted, requester)))
    if not state.is_holder(requester) or state.reservation.type != wanted:
        raise ReservationConflict
    return Change(state)


def _release(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    _check_key(state, requester, request)
    reservation = state.reservation
    if reservation is None or not state.is_holder(requester):
        return Change(state)
    if request.scope_and_type != reservation.type:
        asc = Asc.INVALID_RELEASE_OF_PERSISTENT_RESERVATION
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, asc)
    notified = state.registrations if reservation.type in _FOR_REGISTRANTS else ()
    attentions = _attentions_for(notified, requester, Asc.RESERVATIONS_RELEASED)
    return Change(replace(state, reservation=None), attentions)


def _clear(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    _check_key(state, requester, request)
    attentions = _attentions_for(state.registrations, requester, Asc.RESERVATIONS_PREEMPTED)
    return Change(replace(_next_generation(state), registrations={}, reservation=None), attentions)


# Preempting (SPC-5 clauses 5.14.11.4 and 5.14.11.5)


def _preempt(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    _check_key(state, requester, request)
    victims = _victims(state, requester, request.action_key)
    if not _takes_over(state, request.action_key):
        if not victims:
            raise ReservationConflict
        return _remove(state, requester, victims)
    remaining = {
        nexus: key
        for nexus, key in state.registrations.items()
        if nexus == requester or nexus not in victims
    }
    taken = _reservation(_type_of(request), requester)
    attentions = _attentions_for(victims, requester, Asc.REGISTRATIONS_PREEMPTED)
    if state.reservation is not None and state.reservation.type != taken.type:
        attentions |= _attentions_for(remaining, requester, Asc.RESERVATIONS_RELEASED)
    after = replace(_next_generation(state), registrations=remaining, reservation=taken)
    return Change(after, attentions, victims)


def _takes_over(state: State, key: int) -> bool:
    """Return whether a PREEMPT of this key takes over the reservation.

    The key must be the holder's, or zero if all registrants hold the reservation.
    """
    if state.reservation is None:
        return False
    if state.reservation.holder is None:
        return key == 0
    return state.registrations[state.reservation.holder] == key


def _victims(state: State, requester: NexusKey, key: int) -> frozenset[NexusKey]:
    """Return the nexuses whose registrations a PREEMPT of `key` removes.

    Raises ScsiError if the key is zero, unless all registrants hold the reservation.
    """
    if key:
        return frozenset(nexus for nexus, held in state.registrations.items() if held == key)
    if state.reservation is None or not state.reservation.held_by_all:
        raise invalid_parameter_field(8, 7)
    return frozenset(state.registrations) - {requester}


def _remove(state: State, requester: NexusKey, victims: frozenset[NexusKey]) -> Change:
    """Remove the registrations of `victims`, which may include the requester.

    The reservation is kept as long as it has a holder.
    """
    remaining = {n: key for n, key in state.registrations.items() if n not in victims}
    reservation = state.reservation
    if reservation is not None and not _still_held(reservation, remaining):
        reservation = None
    after = replace(_next_generation(state), registrations=remaining, reservation=reservation)
    return Change(after, _attentions_for(victims, requester, Asc.REGISTRATIONS_PREEMPTED), victims)


# Recovering (SPC-4 clause 5.13.11.3)


def _replace_lost(state: State, requester: NexusKey, request: Request, ports: set[int]) -> Change:
    """Start a new state, with the requester as the only registrant and the holder."""
    if not state.lost:
        asc = Asc.INVALID_RELEASE_OF_PERSISTENT_RESERVATION
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, asc)
    if request.key:
        raise ReservationConflict
    if not request.action_key:
        raise invalid_parameter_field(8, 7)
    if request.all_target_ports:
        raise invalid_parameter_field(20, 2)
    registrations = {requester: request.action_key}
    taken = _reservation(_type_of(request), requester)
    return Change(State(registrations, taken, 0, request.aptpl))


def purge(state: State, initiator: str) -> Change:
    """Remove the registrations of a retired initiator, at the administrator's request.

    `initiator` is an initiator port name, or an initiator name to match all of its ports, and is
    case-insensitive (RFC 3722). To the other nexuses, this looks like a PREEMPT AND ABORT of these
    registrations and a release of their reservation.
    """
    initiator = initiator.lower()  # registrations store their names in lower case
    purged = frozenset(
        nexus for nexus in state.registrations if initiator in (nexus[0], device_name(nexus[0]))
    )
    if not purged:
        return Change(state)
    no_requester = ("", 0)
    result = _unregister(_next_generation(state), no_requester, list(purged))
    notified = _attentions_for(purged, no_requester, Asc.REGISTRATIONS_PREEMPTED)
    return Change(result.state, {**result.attentions, **notified}, purged)


def clear_lost(state: State, attached: Iterable[NexusKey]) -> Change:
    """Reset lost reservations at the administrator's request, and notify `attached` nexuses."""
    if not state.lost:
        return Change(state)
    return Change(NOTHING, dict.fromkeys(attached, Asc.REGISTRATIONS_PREEMPTED))


def restore(state: State, recorded: State) -> Change:
    """Return to the `recorded` state of a snapshot, at the administrator's request.

    The new generation exceeds the current and the recorded one, because initiators may remember
    either. To initiators, this looks like a PREEMPT of the registrations that change, and like a
    release if the reservation changes.
    """
    generation = max(state.generation, recorded.generation)
    after = _next_generation(replace(recorded, generation=generation))
    is_released = state.reservation not in (None, after.reservation)
    attentions = {}
    for nexus, key in state.registrations.items():
        if after.registrations.get(nexus) != key:
            attentions[nexus] = Asc.REGISTRATIONS_PREEMPTED
        elif is_released:
            attentions[nexus] = Asc.RESERVATIONS_RELEASED
    return Change(after, attentions)


def _preempt_and_keep_tasks(
    state: State, requester: NexusKey, request: Request, ports: set[int]
) -> Change:
    return replace(_preempt(state, requester, request, ports), aborts=frozenset())


# Shared by the actions


def _check_key(state: State, requester: NexusKey, request: Request) -> None:
    """Raise ReservationConflict unless the requester is registered with this key (5.14.1)."""
    if state.registrations.get(requester) != request.key:
        raise ReservationConflict


def _type_of(request: Request) -> ReservationType:
    """The TYPE field; the only SCOPE is LU_SCOPE (SPC-5 clause 6.16.3.3)."""
    if request.scope_and_type >> 4:
        raise invalid_cdb_field(2, 7)
    if request.scope_and_type not in _TYPES:
        raise invalid_cdb_field(2, 3)
    return ReservationType(request.scope_and_type)


def _reservation(wanted: ReservationType, requester: NexusKey) -> Reservation:
    return Reservation(wanted, None if wanted in _ALL_REGISTRANTS else requester)


def _next_generation(state: State) -> State:
    return replace(state, generation=state.generation + 1 & GENERATION_MASK)


def _attentions_for(
    nexuses: Iterable[NexusKey], requester: NexusKey, asc: Asc
) -> dict[NexusKey, Asc]:
    """Return a unit attention for every nexus except the requester."""
    return {nexus: asc for nexus in nexuses if nexus != requester}


_Action = Callable[[State, NexusKey, Request, set[int]], Change]
_ACTIONS: Mapping[ServiceAction, _Action] = {
    ServiceAction.REGISTER: _register,
    ServiceAction.RESERVE: _reserve,
    ServiceAction.RELEASE: _release,
    ServiceAction.CLEAR: _clear,
    ServiceAction.PREEMPT: _preempt_and_keep_tasks,
    ServiceAction.PREEMPT_AND_ABORT: _preempt,
    ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY: _register_and_ignore,
    ServiceAction.REGISTER_AND_MOVE: _register_and_move,
    ServiceAction.REPLACE_LOST_RESERVATION: _replace_lost,
}
