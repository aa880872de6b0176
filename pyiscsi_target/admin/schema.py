"""What `status --json` prints: plain values, with their types.

The docstrings also make the list in docs/values.md and the OpenAPI document of the web page. A
value needs one only if its name does not say everything.
"""

from typing import (
    Annotated,
    NotRequired,  # pydantic needs this one before Python 3.12
)

from pydantic import ConfigDict, Field, with_config
from typing_extensions import TypedDict

from .. import log

_described = with_config(ConfigDict(use_attribute_docstrings=True))
_open = with_config(ConfigDict(use_attribute_docstrings=True, extra="allow"))

Event = dict[str, log.Field]


@_described
class ServerReport(TypedDict):
    """The process."""

    name: str
    """of its host"""
    version: str
    pid: int
    started: str
    config: str | None
    """the file that commands and the web page can change; null if there is none"""
    web: str | None
    """the address of the web page"""
    portals: list[str]
    """where initiators reach it"""


@_described
class LunReport(TypedDict):
    """A LUN and its disk."""

    lun: int
    disk: str


@_described
class TargetReport(TypedDict):
    """What initiators log in to."""

    name: str
    enabled: bool
    luns: list[LunReport]


@_described
class RegistrationReport(TypedDict):
    """The registration of an initiator port at a target port."""

    initiator: str
    initiator_port: str
    """its name and its ISID"""
    target_port: int
    key: str
    holder: bool
    """whether it has reserved the disk"""
    connected: bool | None


@_described
class ReservationReport(TypedDict):
    """The reservation of a disk, and who is registered: what `reservations --json` prints."""

    disk: str
    lost: bool
    """they cannot be read, so nobody may use the disk until an operator decides"""
    generation: int
    """how often registrations have changed"""
    aptpl: bool
    """whether they survive a restart of the host"""
    type: str | None
    """the type of the persistent reservation; null if there is none"""
    reserved_by: str | None
    """the initiator port that has reserved the disk in the old way, with RESERVE"""
    registrations: list[RegistrationReport]


class Activity(TypedDict):
    """What a disk or a session has done. Subclasses would not inherit docstrings of its values."""

    total: Annotated[
        dict[str, float],
        Field(
            description="counters since the server or the session started. `waited_s` is how long"
            " all commands took that could not finish at once, for example because they waited for"
            " the disk. `received_bytes` and `sent_bytes` are those on the network, with headers;"
            " only Linux counts them"
        ),
    ]
    per_second: Annotated[
        dict[str, float],
        Field(description="the same counters, over the last two to four seconds"),
    ]
    latency_s: Annotated[
        float | None,
        Field(description="the average time of a command meanwhile; null if there was none"),
    ]


@_described
class DiskReport(Activity):
    """A disk that is served, or should be."""

    name: str
    path: str
    read_only: bool
    size_bytes: int
    problem: str | None
    """why it does not work, or why its data is in danger; null if all is well"""
    ready: bool
    """whether hosts can use it"""
    max_iops: int | None
    max_throughput: int | None
    """in bytes per second"""
    allocated_bytes: int | None
    """the space that its file takes, up to ten seconds ago"""
    available_bytes: int | None
    """the free space of its file system, or what its `space_limit` leaves"""
    reservations: ReservationReport
    left_registrations: list[str]
    """initiator ports without a session whose initiator is back with another ISID; their
    registrations keep it from writing"""


@_described
class SessionReport(Activity):
    """A session of an initiator on a target."""

    initiator: str
    initiator_port: str
    """its name and its ISID"""
    target: str
    known_luns: list[LunReport]
    """where it has a disk, or had one: no other disk gets these LUNs during the session"""
    started: str
    address: str
    """of the initiator"""
    portal: str
    """the address of the server that it uses"""
    parameters: dict[str, str | int | bool | None]
    """what the login agreed on, by the keys of RFC 7143; lengths are bytes"""
    in_flight: int
    """how many commands are not answered yet"""


@_described
class StepReport(TypedDict):
    """What an initiator did in a failover."""

    time: str
    step: str
    """`last_write`, `disconnected`, `released`, `preempted`, `reserved` or `first_write`"""
    initiator: str


_Ends = TypedDict("_Ends", {"from": str, "to": str | None})  # `from` is a word of Python


@_described
class FailoverReport(_Ends):
    """A disk goes from one initiator to another. `to` is null while nobody knows which one."""

    disk: str
    steps: list[StepReport]
    gap_s: float | None
    """the time from the last write of the old initiator to the first one of the new initiator; null
    if the new one has not written yet"""


@_open
class FaultReport(TypedDict):
    """A fault on purpose, with the options that it was added with."""

    fault: int
    """its number"""
    commands: int
    """how many commands it has hit"""


class DemoNode(TypedDict):
    """A node of the demo."""

    name: str
    initiator: str
    state: str
    has_power: bool
    registered: bool
    last_record: int | None


class DemoEvent(TypedDict):
    """Something that a node of the demo did. `text` goes on after its name."""

    at_s: float
    node: str
    type: str
    text: str


class DemoAction(TypedDict):
    """A button of the demo."""

    action: str
    label: str
    enabled: bool


@_described
class DemoReport(TypedDict):
    """The play of `pyiscsi-target demo failover --web`."""

    seed: int
    """decides what goes wrong"""
    nodes: list[DemoNode]
    owner: str | None
    """the node that has reserved the disk"""
    story: list[DemoEvent]
    actions: list[DemoAction]
    outcome: list[str] | None
    """what came of it, in lines; null until the play is over"""


@_described
class ProblemReport(TypedDict):
    """Something that needs somebody, and what to do about it."""

    kind: str
    """such as `disk_full`; the metric `pyiscsi_problems` counts each kind"""
    disk: str | None
    initiator: str | None
    initiator_port: str | None
    """whose registration is left"""
    address: str | None
    """where an initiator was refused: its own"""
    target: str | None
    """that it asked for"""
    needs_password: bool
    """whether it was refused because it sent no password"""
    text: str
    """what is wrong, in sentences"""
    remedy: str
    """what to do, in sentences"""
    command: str | None
    """a line for a shell that does it"""


@_described
class GatewayReport(TypedDict):
    """One of two gateways."""

    name: str
    state: str
    """`active`, `standby` or `silent`"""
    portals: list[str]


@_described
class RestartReport(TypedDict):
    """What happens if the server stops, or its machine restarts."""

    lines: list[str]
    """who notices it, and what does not survive, in sentences"""
    harmful: list[str]
    """what would be lost although hosts use it; empty if you may go ahead"""


@_described
class StatusReport(TypedDict):
    """The state of the server."""

    time: str
    """when this was made"""
    server: ServerReport
    problems: list[ProblemReport]
    """all that is wrong; empty if all is well"""
    summary: list[ProblemReport]
    """the same for people: what one host or one file system causes for many disks is one entry,
    whose `disk` is null"""
    if_stopped: RestartReport
    gateways: list[GatewayReport]
    """both, if this is one of [two gateways](two-gateways.md)"""
    targets: list[TargetReport]
    disks: list[DiskReport]
    sessions: list[SessionReport]
    aliases: dict[str, str]
    """what hosts call themselves, by the names of their initiators; Linux sends its host name"""
    missing: list[str]
    """initiators without a session that the config names, or that are registered"""
    failovers: list[FailoverReport]
    """the last 20 of all disks, newest last"""
    faults: list[FaultReport]
    allows_faults: bool
    """whether the web page may add faults"""
    demo: NotRequired[DemoReport]
    """only in a demo"""
    events: list[Event]
    """the last events of the log, oldest first"""
