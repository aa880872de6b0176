"""Portal group tags, and the relative target port identifiers of SCSI ports.

Each portal is a portal group, and a SCSI target port of each target. Registrations refer to these
port numbers, so the numbers are stored and do not change when the lists in the config are reordered
or extended (SPC-5 clause 4.2.2).
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count
from typing import NamedTuple

from ...config.model import Config
from ...config.values import Endpoint, parse_endpoint
from ...state.store import StateError, StateStore

_PORTALS, PORTS = "portals", "target-ports"


class TargetPort(NamedTuple):
    """A target at one portal."""

    target: str
    endpoint: Endpoint | None  # None on a gateway, which does not store its portals' tags


def target_ports(
    ports: Mapping[tuple[str, int], int], endpoints: Mapping[int, Endpoint]
) -> dict[int, TargetPort]:
    """Return the target ports by relative ID. `endpoints` maps portal group tags to endpoints."""
    return {port: TargetPort(target, endpoints.get(tag)) for (target, tag), port in ports.items()}


def last_target_ports(store: StateStore) -> dict[int, TargetPort]:
    """Return the target ports that were last served. Raises StateError."""
    endpoints, ports = {}, {}
    try:
        for key, tag in _stored(_PORTALS, store).items():
            endpoints[tag] = parse_endpoint(key.partition(" ")[0])
        for key, port in _stored(PORTS, store).items():
            tag_text, _, target = key.partition(" ")
            ports[target, int(tag_text)] = port
    except ValueError as error:
        raise StateError(f"the stored port numbers are invalid: {error!r}") from error
    return target_ports(ports, endpoints)


def portal_tags(config: Config, store: StateStore) -> list[int]:
    """Return the portal group tags of this server's portals. Raises StateError."""
    if config.gateways:  # both gateways must use the tags that initiators learned from discovery
        return [*range(1, len(config.server.portals) + 1)]
    return number_portals(config.server.portals, store)


def number_portals(endpoints: Sequence[Endpoint], store: StateStore) -> list[int]:
    """Return the portal group tags of the endpoints, storing new ones. Raises StateError."""
    keys = distinct_keys(endpoints)
    numbers = _number(keys, _PORTALS, store)
    return [numbers[key] for key in keys]


def number_ports(
    targets: Sequence[str], portals: Sequence[int], store: StateStore
) -> Mapping[tuple[str, int], int]:
    """Return the relative target port identifier of each (target name, portal group tag).

    They are unique across the server, because a disk may be in several targets. Raises StateError.
    """
    keys = {f"{portal} {target}": (target, portal) for target in targets for portal in portals}
    numbers = _number(list(keys), PORTS, store)
    return {pair: numbers[key] for key, pair in keys.items()}


def plan_ports(
    targets: Sequence[str], portals: Sequence[int], current: Mapping[tuple[str, int], int]
) -> Mapping[tuple[str, int], int]:
    """Return the numbers that `number_ports` would assign, given `current`, but store nothing."""
    return renumber([(target, portal) for target in targets for portal in portals], current)


def renumber[K](keys: Sequence[K], current: Mapping[K, int]) -> dict[K, int]:
    """Number the keys from 1, giving each new key the lowest free number.

    If one portal replaces another, registrations made through the old one therefore stay valid.
    """
    numbers = {key: current[key] for key in keys if key in current}
    taken = set(numbers.values())
    free = (number for number in count(1) if number not in taken)
    for key in keys:
        if key not in numbers:
            numbers[key] = next(free)
    return numbers


def _number(keys: Sequence[str], document: str, store: StateStore) -> dict[str, int]:
    """Number the keys, keeping the numbers that are already stored, and store the result."""
    stored = _stored(document, store)
    numbers = renumber(keys, stored)
    # If there are no keys, keep the stored numbers. Perhaps only the config was lost, and the
    # reservations still refer to them.
    if numbers and numbers != stored:
        store.save(document, {"numbers": numbers})
    return numbers


def distinct_keys(endpoints: Sequence[Endpoint]) -> list[str]:
    """Return a unique key for each endpoint, numbering duplicates (port 0 may be repeated)."""
    seen: Counter[str] = Counter()
    keys = []
    for endpoint in endpoints:
        text = str(endpoint)
        seen[text] += 1
        keys.append(text if seen[text] == 1 else f"{text} {seen[text]}")
    return keys


def _stored(name: str, store: StateStore) -> dict[str, int]:
    document = store.load(name)
    if document is None:
        return {}
    try:
        return {str(key): int(number) for key, number in document["numbers"].items()}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise StateError(f'the state document "{name}" is invalid: {error!r}') from error
