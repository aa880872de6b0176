"""Works out from a config how a client on the server can log in to one of its targets."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ....client import Credentials, Portal, TargetUrl
from ....config.iscsi_names import check_name
from ....config.load import load_config
from ....config.model import Authentication, Config, TargetConfig, is_pattern
from ....config.own_addresses import is_usable, resolve
from ....config.secret_uses import unusable_secrets
from ....config.values import Endpoint, User, parse_endpoint
from ....linux import debian_service
from ....linux.socket_owner import would_be_own_user
from ....server.access.acl import ConfiguredTargets, Source, credentials
from ....server.local_addresses import address, enabled_portals, source_address, specific_endpoints
from ....util.errors import UsageError
from ....util.remedy import Remedy
from ...control.command_line import command_line
from ..configs import require_target
from ..inventory import current_status

_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}
_ONE_TIME_SECRET = "the real nodes' access rules and CHAP secrets were not tested"


@dataclass(frozen=True, slots=True)
class TargetAccess:
    """A URL, and initiator names that may log in to it with the same credentials."""

    url: TargetUrl
    names: tuple[str, ...]
    credentials: Credentials | None
    discovery_credentials: Credentials | None
    needs_rule: bool = False
    """Whether the server must first be asked for a temporary rule that allows the names."""
    caveats: tuple[str, ...] = ()
    """Why a cluster may fail although the simulated nodes pass."""

    def names_for(self, node_count: int) -> tuple[str, ...]:
        """Return a name for each node. Nodes that share a name are told apart by their ISIDs."""
        return tuple(itertools.islice(itertools.cycle(self.names), node_count))


def slowdowns(config: Config, access: TargetAccess, lun: int | None) -> Iterator[str]:
    """Yield the rate limit and the injected faults that apply to a LUN, or to the first disk."""
    host, name = source_address_for(access.url.portal), access.names[0]
    source = Source(host, would_be_own_user(host))
    rule = ConfiguredTargets(config).rule_for(access.url.target, name, source)
    if rule is None or (status := current_status(config)) is None:
        return
    luns = sorted(config.targets[access.url.target].luns_of(rule).items())
    disks = [disk for at, disk in luns if lun in (None, at) and not config.disks[disk].cdrom]
    for disk in disks[:1]:
        if rule.has_rate_limit or config.disks[disk].max_iops or config.disks[disk].max_throughput:
            yield f'a rate limit applies to disk "{disk}"'
        for fault in status["faults"]:
            if fault.get("disk", disk) == disk and fault.get("initiator", name) == name:
                yield f'injected fault {fault["fault"]} applies to disk "{disk}"'


def find_access(
    file: Path,
    wanted: str | None,
    names: Sequence[str],
    *,
    may_rename: bool,
    may_add_rule: bool = False,
    risks_data: bool = False,
) -> TargetAccess:
    """Find a portal of the running server at which the `wanted` target allows `names`.

    With `may_rename`, fall back to names that the target allows. The result can then have fewer
    names than were asked for.

    With `may_add_rule`, a target that allows only the addresses of other machines is accepted too,
    and the result `needs_rule`. That is rejected if the client `risks_data` and the target's
    initiators have different LUN maps, because the client could then affect the wrong disk.

    Raises ExpectedError.
    """
    config = load_config(file)
    target = require_target(config, file, wanted)
    if not config.targets[target].enabled:
        enable = Remedy("Enable target", "enable-target", {"name": target}, str(file))
        raise UsageError(f"target {target} is disabled; to enable it, run: {enable}").with_remedy(
            enable
        )
    status = current_status(config)
    if status is None:
        is_service = debian_service.serves(file)
        command = debian_service.START if is_service else command_line("serve", str(file))
        raise UsageError(f"the server is not running; to start it, run: {command}")
    listening = [*map(parse_endpoint, status["server"]["portals"])]
    portals = list(_local_portals(enabled_portals(config.server, listening)))
    targets = ConfiguredTargets(config)
    caveats = tuple(_caveats(config, target))
    discovery = _newest_credentials(config.server.discovery)
    choices = [names]
    if may_rename:
        choices += _allowed_names(config.targets[target], len(names))
    for choice in choices:
        for portal in portals:
            host = source_address_for(portal)
            source = Source(host, would_be_own_user(host))
            group = _largest_group(targets, target, choice, source)
            if group and (may_rename or len(group) == len(set(names))):
                required = targets.authentication(target, group[0], source)
                assert required is not None
                url = TargetUrl(portal, target)
                chap = _newest_credentials(required)
                return TargetAccess(url, group, chap, discovery, caveats=caveats)
    if not may_rename and len(set(names)) == 1:
        raise UsageError(f"target {target} does not allow {names[0]} to log in from the server")
    if not may_rename:
        raise UsageError(
            f"target {target} does not allow all of {', '.join(names)} with the same CHAP secret"
            " and LUNs"
        )
    why = f"target {target} does not allow logins from the server itself"
    if may_add_rule and risks_data and _has_several_lun_maps(config.targets[target]):
        why += ", and its LUN maps differ, so temporary access could affect the wrong disk"
    elif may_add_rule and any(rule.address for rule in config.targets[target].initiators):
        url = TargetUrl(portals[0], target)
        caveats = (_ONE_TIME_SECRET, *caveats)
        return TargetAccess(url, tuple(names), None, discovery, needs_rule=True, caveats=caveats)
    if may_add_rule and not config.targets[target].initiators:
        raise UsageError(f"target {target} allows no initiators yet; use `allow` first")
    # The server's address would also allow its other users, so it is only the fallback.
    host = source_address_for(portals[0])
    entry = User.OWN.value if would_be_own_user(host) else host
    arguments = {"initiators": entry, "target": target}
    allow = Remedy("Allow the server", "allow", arguments, str(file))
    raise UsageError(
        f"{why}; run this command on an initiator with the target's URL, or to allow the server,"
        f" run: {allow}"
    ).with_remedy(allow)


def _newest_credentials(authentication: Authentication) -> Credentials | None:
    """Return the newest CHAP credentials, preferring those whose secret file could be read."""
    accepted = credentials(authentication)
    readable = [chap for chap in accepted if chap.why_unavailable is None]
    return next(reversed(readable or accepted), None)


def _caveats(config: Config, name: str) -> Iterator[str]:
    if any(use.target == name for use in unusable_secrets(config)):
        yield "a CHAP secret file of the target cannot be read"
    if any(use.key[:2] == ("server", "discovery") for use in unusable_secrets(config)):
        yield "a CHAP secret file for discovery cannot be read"
    target = config.targets[name]
    disks = [set(target.luns_of(rule).values()) for rule in target.initiators]
    if any(disks) and not set.intersection(*disks):
        yield "no disk is in the LUN maps of all nodes"


def _has_several_lun_maps(target: TargetConfig) -> bool:
    return any(rule.luns not in (None, target.luns) for rule in target.initiators)


def source_address_for(portal: Portal) -> str:
    """Return the source address of a local connection to `portal`.

    If the portal is a secondary address of its interface, that is the primary address.
    """
    with suppress(OSError):
        family, destination = resolve(portal.host, portal.port)
        return source_address(family, destination)
    return portal.host


def _local_portals(endpoints: Sequence[Endpoint]) -> Iterator[Portal]:
    for endpoint in endpoints:
        if endpoint.host in _LOOPBACK:
            yield Portal(_LOOPBACK[endpoint.host], endpoint.port)
            yield Portal(address(endpoint.host), endpoint.port)
            for local in specific_endpoints([endpoint]):
                needs_zone = local.host.startswith("fe80:")
                if not needs_zone and is_usable(local.host):
                    yield Portal(local.host, local.port)
        else:
            yield Portal(endpoint.host, endpoint.port)


def _allowed_names(target: TargetConfig, count: int) -> Iterator[list[str]]:
    """Yield lists of initiator names to try: invented ones for each pattern, then real ones."""
    names = [rule.name for rule in target.initiators if rule.name is not None]
    for pattern in filter(is_pattern, names):
        numbers = range(1, count + 1)
        with suppress(ValueError):  # skip a pattern that does not yield a valid name
            yield [check_name(_instance_of(pattern, number)) for number in numbers]
    yield [name for name in names if not is_pattern(name)]


def _instance_of(pattern: str, number: int) -> str:
    first_choices = re.sub(r"\[([^!\]])[^\]]*\]", r"\1", pattern)
    return first_choices.replace("*", f"validate-{number}").replace("?", str(number))


def _largest_group(
    targets: ConfiguredTargets, target: str, names: Sequence[str], source: Source
) -> tuple[str, ...]:
    """Return the largest group of `names` that are allowed with the same CHAP secrets and LUNs."""
    groups: dict[object, list[str]] = defaultdict(list)
    for name in dict.fromkeys(names):
        if (luns := targets.luns_for(target, name, source)) is not None:
            required = targets.authentication(target, name, source)
            assert required is not None
            secrets = tuple(
                (chap.name, chap.secret, chap.mutual_name, chap.mutual_secret)
                for chap in credentials(required)
            )
            groups[secrets, frozenset(luns.items())].append(name)
    return max(map(tuple, groups.values()), key=len, default=())
