"""Random requests of several initiators, compared with a second implementation of SPC-5.

The model is a plain list of registrations, and follows the text of the standard sentence by
sentence. It shares only the names of actions and types with the real implementation.
"""

from dataclasses import dataclass, field, replace

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from pyiscsi_target.scsi.reservations import (
    NOTHING,
    Access,
    NexusKey,
    Request,
    ReservationType,
    ServiceAction,
    change,
)
from pyiscsi_target.scsi.sense import Asc, ReservationConflict, ScsiError

PORTS = (1, 2)
NEXUSES: list[NexusKey] = [(name, port) for name in ("a", "b", "c") for port in PORTS]
KEYS = (0, 1, 2, 3)
LOST, RELEASED, CLEARED = (
    Asc.REGISTRATIONS_PREEMPTED,
    Asc.RESERVATIONS_RELEASED,
    Asc.RESERVATIONS_PREEMPTED,
)


@dataclass
class Row:
    nexus: NexusKey
    key: int
    holds: bool = False


@dataclass
class Model:
    """The reference model. `attentions` and `aborted` describe the last request."""

    rows: list[Row] = field(default_factory=list)
    kind: int = 0  # 0: no reservation
    generation: int = 0
    aptpl: bool = False
    attentions: dict[NexusKey, Asc] = field(default_factory=dict)
    aborted: set[NexusKey] = field(default_factory=set)

    def row(self, nexus):
        for row in self.rows:
            if row.nexus == nexus:
                return row
        return None

    def notify(self, asc, but):
        for row in self.rows:
            if row.nexus != but:
                self.attentions[row.nexus] = asc

    def hold(self, nexus, kind):
        self.kind = kind
        for row in self.rows:
            row.holds = kind in (7, 8) or row.nexus == nexus

    def free(self):
        self.kind = 0
        for row in self.rows:
            row.holds = False

    def request(self, nexus, parameters):
        self.attentions, self.aborted = {}, set()
        if parameters.action == 0x08:  # the model never loses a reservation
            return "check"
        own_row = self.row(nexus)
        if parameters.action == 0x06:
            return self.register(nexus, parameters)
        if parameters.action == 0x00:
            if (own_row.key if own_row else 0) != parameters.key:
                return "conflict"
            return self.register(nexus, parameters)
        if own_row is None or own_row.key != parameters.key:
            return "conflict"
        handlers = {1: self.reserve, 2: self.release, 3: self.clear, 7: self.move}
        return handlers.get(parameters.action, self.preempt)(own_row, parameters)

    def register(self, nexus, parameters):
        own_row = self.row(nexus)
        if parameters.action_key == 0:
            if own_row is None:
                return "good"
            was_holder, kind = own_row.holds, self.kind
            self.rows.remove(own_row)
            if was_holder and kind in (5, 6):
                self.notify(RELEASED, nexus)
            if was_holder and (kind < 7 or not self.rows):
                self.free()
        elif own_row is None:
            self.rows.append(Row(nexus, parameters.action_key, holds=self.kind in (7, 8)))
        else:
            own_row.key = parameters.action_key
        self.generation += 1
        self.aptpl = parameters.aptpl
        return "good"

    def reserve(self, own_row, parameters):
        if self.kind == 0:
            self.hold(own_row.nexus, parameters.scope_and_type)
            return "good"
        return "good" if own_row.holds and self.kind == parameters.scope_and_type else "conflict"

    def release(self, own_row, parameters):
        if self.kind == 0 or not own_row.holds:
            return "good"
        if self.kind != parameters.scope_and_type:
            return "check"
        if self.kind not in (1, 3):
            self.notify(RELEASED, own_row.nexus)
        self.free()
        return "good"

    def clear(self, own_row, parameters):
        self.notify(CLEARED, own_row.nexus)
        self.rows = []
        self.free()
        self.generation += 1
        return "good"

    def preempt(self, own_row, parameters):
        by_all = self.kind in (7, 8)
        if parameters.action_key == 0 and not by_all:
            return "check"
        if by_all:
            takes = parameters.action_key == 0
        else:
            takes = any(row.holds and row.key == parameters.action_key for row in self.rows)
        if takes and by_all:
            victims = [row for row in self.rows if row is not own_row]
        else:
            victims = [row for row in self.rows if row.key == parameters.action_key]
            if not victims:
                return "conflict"
        if parameters.action == 0x05:
            self.aborted = {row.nexus for row in victims}
        for row in victims:
            if row is not own_row or not takes:
                self.rows.remove(row)
        if takes:
            if self.kind != parameters.scope_and_type:
                self.notify(RELEASED, own_row.nexus)
            self.hold(own_row.nexus, parameters.scope_and_type)
        elif not self.rows:
            self.free()
        for row in victims:
            if row is not own_row:
                self.attentions[row.nexus] = LOST
        self.generation += 1
        return "good"

    def move(self, own_row, parameters):
        if self.kind == 0:
            return "check"
        if not own_row.holds or self.kind in (7, 8):
            return "conflict"
        assert parameters.destination is not None
        if parameters.action_key == 0 or parameters.destination[0] == own_row.nexus[0]:
            return "check"
        destination_row = self.row(parameters.destination)
        if destination_row is None:
            destination_row = Row(parameters.destination, 0)
            self.rows.append(destination_row)
        destination_row.key = parameters.action_key
        own_row.holds, destination_row.holds = False, True
        if parameters.unregister:
            self.rows.remove(own_row)
        self.generation += 1
        self.aptpl = parameters.aptpl
        return "good"

    def allows(self, nexus, access):
        own_row = self.row(nexus)
        if access in (Access.RESERVE, Access.RELEASE) and self.rows:
            return bool(self.kind and own_row and (own_row.holds or self.kind >= 5))
        if self.kind == 0 or (own_row and (own_row.holds or self.kind >= 5)):
            return True
        if access in (Access.WRITES, Access.CONTROLS):
            return False
        return access is not Access.READS or self.kind in (1, 5, 7)


REQUESTS = st.builds(
    Request,
    st.sampled_from(ServiceAction),
    st.sampled_from(KEYS),
    st.sampled_from(KEYS),
    st.sampled_from([int(kind) for kind in ReservationType]),
    aptpl=st.booleans(),
    destination=st.sampled_from(NEXUSES),
    unregister=st.booleans(),
)

HOLDERS = (ServiceAction.REGISTER, ServiceAction.RELEASE, ServiceAction.REGISTER_AND_MOVE)
PREEMPTS = (ServiceAction.PREEMPT, ServiceAction.PREEMPT_AND_ABORT)


class Machine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.state, self.model = NOTHING, Model()

    def submit(self, nexus, request):
        before = self.state
        attentions: dict[NexusKey, Asc] = {}
        aborted: set[NexusKey] = set()
        try:
            result = change(before, nexus, request, PORTS)
            self.state, attentions, aborted = (
                result.state,
                dict(result.attentions),
                set(result.aborts),
            )
            outcome = "good"
        except ReservationConflict:
            outcome = "conflict"
        except ScsiError:
            outcome = "check"
        assert outcome == self.model.request(nexus, request)
        assert (attentions, aborted) == (self.model.attentions, self.model.aborted)
        assert nexus not in attentions

    @rule(nexus=st.sampled_from(NEXUSES), request=REQUESTS)
    def any_request(self, nexus, request):
        self.submit(nexus, request)

    @rule(nexus=st.sampled_from(NEXUSES), key=st.sampled_from(KEYS[1:]))
    def join(self, nexus, key):
        self.submit(nexus, Request(ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0, key))

    def submit_with_registered_key(self, nexus, action, request, action_key):
        row = self.model.row(nexus)
        key = row.key if row else 0
        self.submit(nexus, replace(request, action=action, key=key, action_key=action_key))

    @rule(nexus=st.sampled_from(NEXUSES), request=REQUESTS)
    def request_with_registered_key(self, nexus, request):
        self.submit_with_registered_key(nexus, request.action, request, request.action_key)

    @rule(nexus=st.sampled_from(NEXUSES), request=REQUESTS)
    def reserve(self, nexus, request):
        self.submit_with_registered_key(nexus, ServiceAction.RESERVE, request, 0)

    @rule(number=st.integers(0, 5), request=REQUESTS, action=st.sampled_from(HOLDERS))
    def by_a_holder(self, number, request, action):
        holders = [row.nexus for row in self.model.rows if row.holds]
        if holders:
            kind = self.model.kind if request.aptpl else request.scope_and_type
            request = replace(request, scope_and_type=kind)
            nexus = holders[number % len(holders)]
            self.submit_with_registered_key(nexus, action, request, request.action_key)

    @rule(by=st.integers(0, 5), of=st.integers(0, 5), request=REQUESTS)
    def preempt(self, by, of, request):
        rows = self.model.rows
        if rows:
            victim = rows[of % len(rows)].key if self.model.kind < 7 or of else 0
            action = PREEMPTS[request.unregister]
            self.submit_with_registered_key(rows[by % len(rows)].nexus, action, request, victim)

    @invariant()
    def state_matches_the_model(self):
        rows = {(row.nexus, row.key, row.holds) for row in self.model.rows}
        registered = self.state.registrations.items()
        assert rows == {(nexus, key, self.state.is_holder(nexus)) for nexus, key in registered}
        reservation = self.state.reservation
        assert self.model.kind == (reservation.type if reservation else 0)
        assert self.model.generation == self.state.generation
        assert self.model.aptpl == self.state.aptpl

    @invariant()
    def access_matches_the_model(self):
        for nexus in NEXUSES:
            for access in Access:
                assert self.state.conflicts(nexus, access) is not self.model.allows(nexus, access)


Machine.TestCase.settings = settings(stateful_step_count=40)
TestReservations = Machine.TestCase
