"""Ready-to-paste commands that connect an initiator to a target."""

import platform
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from ipaddress import ip_address

from ...config.iscsi_names import QEMU_IQN
from ...config.model import ChapConfig, InitiatorRule, TargetConfig, is_pattern
from ...config.values import Endpoint, User
from ...iscsi.constants import ISCSI_PORT
from ...linux.socket_owner import knows_owners, would_be_own_user
from ...server.local_addresses import (
    address,
    enabled_portals,
    on_container_network,
    own_networks,
    specific_endpoints,
)
from ...server.running_config import RunningConfig
from ...util.long_lists import join_abbreviated
from ...util.printable import one_line
from ...util.shell import quote_for_cmdlet
from ..control import ControlError, Json
from ..control.requests import ConnectRequest

_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # each with its loopback address
_UNKNOWN = "ADDRESS"
_MAX_OWN_SECRETS = 8  # more notes would bury the commands

_DNS_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_PLAIN = re.compile(r"[A-Za-z0-9._-]+")  # needs no quoting in a URL


@dataclass(frozen=True, slots=True)
class _System:
    """The commands for one operating system, and for all initiators or those in the `title`."""

    name: str
    title: str
    commands: list[str]


@dataclass(frozen=True, slots=True)
class _Login:
    """What the server requires of an initiator."""

    chap: ChapConfig | None
    discovery: ChapConfig | None
    digests: list[str]  # the required digests: "Header", "Data" or both


@dataclass(frozen=True, slots=True)
class _Instructions:
    systems: list[_System]
    notes: list[str]
    secret_note: str | None  # the one of the `notes` that says where the target's secret is

    def lines(self) -> Iterator[str]:
        for system in self.systems:
            yield f"# {system.title}"
            yield from system.commands
        yield from (f"# {note}" for note in self.notes)


def connect_lines(
    name: str,
    target: TargetConfig,
    portals: Sequence[Endpoint],
    *,
    has_two_gateways: bool = False,
    discovery: Sequence[ChapConfig] = (),
) -> Iterator[str]:
    """Yield the commands for Windows, Linux and QEMU, with titles and notes as comments.

    `discovery` are the credentials that discovery requires.
    """
    return _instructions(name, target, portals, has_two_gateways, discovery).lines()


def allows_others(target: TargetConfig) -> bool:
    """Return whether the target has an entry for anyone but the server's own user."""
    return any(rule.address is not User.OWN for rule in target.initiators)


def closed_target_lines(
    name: str, target: TargetConfig, portals: Sequence[Endpoint], allow_command: str
) -> Iterator[str]:
    """Like `connect_lines`, for a target that allows no other machine: show how to allow one."""
    portal = _suggested(portals)
    if not target.initiators:
        yield "# No initiator can connect yet."
    elif "microsoft" in platform.release().lower() and not on_container_network():
        # WSL2 relays the connections of all Windows users, as if they came from root.
        yield f"# This user, root and every Windows user of this machine can connect ({User.OWN})."
    elif knows_owners():
        yield f"# Only this user and root can connect, and only from this machine ({User.OWN})."
    else:
        yield f"# Every user of this machine can connect, but no other machine ({User.OWN})."
    if (own := _own_user_portal(target, portal)) is not None:
        yield "# QEMU"
        yield _qemu(_location(own), name, target, suggested_chap(target)[1])
    host = address(portal.host) if portal.host in _WILDCARDS else portal.host
    if host == "localhost" or ip_address(host).is_loopback:
        return
    yield "# To allow a node, let it try to connect, and then run:"
    yield f"{allow_command} --last"
    if target.chap:
        yield "# To allow the computers on a network that have the CHAP secret:"
    else:
        yield "# To let every computer on a network read and write the disks, without CHAP:"
    yield "# Replace NETWORK with the nodes' network, such as 192.168.1.0."
    yield f"{allow_command} NETWORK/24"


def _suggested(portals: Sequence[Endpoint]) -> Endpoint:
    return min(portals, key=lambda portal: ":" in portal.host)  # prefer IPv4


def _in_allowed_network(
    target: TargetConfig, default: Endpoint, portals: Sequence[Endpoint]
) -> Endpoint:
    """Return a portal on a network from which the target allows logins, preferably `default`."""
    allowed = [rule.network for rule in target.initiators if rule.network is not None]
    allows_any_address = any(rule.address is None for rule in target.initiators)
    networks = own_networks()
    for portal in (default, *specific_endpoints(portals)):
        own = networks.get(portal.host)
        if own is None or own.is_link_local or (own.is_loopback and allows_any_address):
            continue
        if any(own.overlaps(network) for network in allowed if network.version == own.version):
            return portal
    return default


def _own_user_portal(target: TargetConfig, portal: Endpoint) -> Endpoint | None:
    """Return where `me@localhost` lets the server's user log in, or None if it does not."""
    host = _WILDCARDS.get(portal.host, portal.host)
    if target.lists_own_user and would_be_own_user(host):
        return Endpoint(host, portal.port)
    return None


def _location(portal: Endpoint) -> str:
    is_short = portal.port == ISCSI_PORT and ":" not in portal.host
    return portal.host if is_short else str(portal)


async def answer_connect(running: RunningConfig, request: ConnectRequest) -> Json:
    """Return the connection commands for a `target`, as `lines`, and as `systems` and `notes`."""
    config, name = running.config, request.target
    if name not in config.targets:
        known = ", ".join(config.targets) or "none"
        raise ControlError(f'target "{name}" does not exist; available targets: {known}')
    bound = [portal.endpoint for portal in running.portals]
    server = config.server
    portals = enabled_portals(server, server.advertise or bound or server.portals)
    target, host = config.targets[name], _usable_host(request.host or "")
    instructions = _instructions(
        name, target, portals, bool(config.gateways), server.discovery.chap, host
    )
    return {"lines": [*instructions.lines()], **asdict(instructions)}


def suggested_chap(target: TargetConfig) -> tuple[InitiatorRule | None, ChapConfig | None]:
    """Return the newest secret of the target, or else of the first rule that has one."""
    rule = None
    if not target.chap:
        rule = next((allowed for allowed in target.initiators if allowed.chap), None)
    return rule, next(reversed((rule or target).chap), None)


def _usable_host(host: str) -> str | None:
    """Return `host` if it is safe in a command and other machines can use it, or else None."""
    try:
        found = ip_address(host.removeprefix("[").removesuffix("]").partition("%")[0])
    except ValueError:
        is_local = f".{host}".lower().removesuffix(".").endswith(".localhost")
        return host if _DNS_NAME.fullmatch(host) and not is_local else None
    return None if found.is_loopback or found.is_unspecified else str(found)


def _instructions(
    name: str,
    target: TargetConfig,
    portals: Sequence[Endpoint],
    has_two_gateways: bool,
    discovery: Sequence[ChapConfig],
    outer_host: str | None = None,
) -> _Instructions:
    """Return the commands and notes for connecting to a target from each operating system.

    If the server runs in a container, `outer_host` is an address of its machine, if known.
    """
    portal = _suggested(portals)
    own_user_portal = _own_user_portal(target, portal)
    is_guess = portal.host in _WILDCARDS and on_container_network()
    if portal.host in _WILDCARDS:
        portal = Endpoint(outer_host or _UNKNOWN if is_guess else address(portal.host), portal.port)
    if not is_guess:
        portal = _in_allowed_network(target, portal, portals)
    location = _location(portal)
    rule, chap = suggested_chap(target)
    required = {"Header": target.header_digest, "Data": target.data_digest}
    digests = [kind for kind, setting in required.items() if setting == "required"]
    login = _Login(chap, next(reversed(discovery), None), digests)

    notes = []
    secret_note = None
    if chap:
        secret_note = f"SECRET is in {chap.secret.path}" + (f", for {rule}" if rule else "")
        notes.append(secret_note)
    notes += _own_secret_notes(target)
    if login.discovery:
        notes.append(f"For discovery, SECRET is in {login.discovery.secret.path}")
    if is_guess and outer_host:
        notes.append(
            f"{outer_host} is the address that your browser connected to. Replace it if the nodes"
            " use a different address for this server"
        )
    elif is_guess:
        notes.append(f"{_UNKNOWN} is the address of the machine that runs this container")
    elif not has_two_gateways and (others := _other_addresses(portal, portals)):
        notes.append(
            f"If the nodes do not reach this server at {portal.host}, use another of its"
            f" addresses: {', '.join(others)}"
        )
    allows_qemu = any(
        allowed.address or is_pattern(allowed.name or "") or allowed.name == QEMU_IQN
        for allowed in target.initiators
        if allowed.address is not User.OWN
    )
    qemu_location = location
    qemu_title = "QEMU" if allows_qemu else f'QEMU, after you allow "{QEMU_IQN} at ITS_ADDRESS"'
    if own_user_portal is not None and not allows_qemu:
        qemu_location = _location(own_user_portal)
        qemu_title = "QEMU, on the server, as the server's user or root"
    if "Data" in digests:
        qemu_title = "QEMU, after you set data_digest to offered, because it has no data digests"
    condition = "" if allows_others(target) else ", after you allow the node"
    systems = []
    for whom, variant in _variants(target, login).items():
        windows = [*_windows(name, portal, variant, has_two_gateways)]
        linux = [*_linux(name, location, variant, has_two_gateways)]
        systems += [
            _System("Windows", f"Windows PowerShell, as administrator{condition}{whom}", windows),
            _System("Linux", f"Linux, as root, with open-iscsi{condition}{whom}", linux),
            _System("QEMU", qemu_title + whom, [_qemu(qemu_location, name, target, variant.chap)]),
        ]
    return _Instructions(systems, notes, secret_note)


def _variants(target: TargetConfig, login: _Login) -> dict[str, _Login]:
    """Return the logins by the end of their title. CHAP fails for a node that has no secret."""
    with_secret = [str(rule) for rule in target.initiators if rule.chap]
    if target.chap or len(with_secret) in (0, len(target.initiators)):
        return {"": login}
    names = one_line(join_abbreviated(with_secret, _MAX_OWN_SECRETS))
    return {
        f", only for {names} (with CHAP)": login,
        ", for the other nodes (without CHAP)": replace(login, chap=None),
    }


def _own_secret_notes(target: TargetConfig) -> list[str]:
    """Return a note for each access rule whose initiators cannot use the target's secret."""
    rules = [rule for rule in target.initiators if rule.chap]
    notes = []
    for rule in rules[:_MAX_OWN_SECRETS]:
        chap = rule.chap[-1]
        note = f'On {rule}, use its own CHAP user "{chap.user}" and secret, in {chap.secret.path}'
        notes.append(one_line(note))
    if len(rules) > _MAX_OWN_SECRETS:
        notes.append("More initiators have their own secret; the config lists their files")
    return notes


def _other_addresses(suggested: Endpoint, portals: Sequence[Endpoint]) -> list[str]:
    """Return the other portal addresses with the same IP version that other machines can use."""
    others = []
    for portal in specific_endpoints(portals):
        found = ip_address(portal.host)
        is_same_version = (":" in portal.host) == (":" in suggested.host)
        if (
            portal != suggested
            and is_same_version
            and not (found.is_loopback or found.is_link_local)
        ):
            others.append(portal.host if portal.port == suggested.port else str(portal))
    return others


def _windows(name: str, portal: Endpoint, login: _Login, has_two_gateways: bool) -> Iterator[str]:
    yield "Set-Service MSiSCSI -StartupType Automatic; Start-Service MSiSCSI"
    port = "" if portal.port == ISCSI_PORT else f" -TargetPortalPortNumber {portal.port}"
    options = port + _windows_chap(login.discovery)
    yield f"New-IscsiTargetPortal -TargetPortalAddress {portal.host}{options}"
    options = "".join(f" -Is{kind}Digest $true" for kind in login.digests)
    options += _windows_chap(login.chap)
    yield f"Connect-IscsiTarget -NodeAddress {quote_for_cmdlet(name)} -IsPersistent $true{options}"
    if has_two_gateways:
        yield "Set-MPIOSetting -NewPDORemovePeriod 60  # only with MPIO; then restart Windows"


def _windows_chap(chap: ChapConfig | None) -> str:
    if chap is None:
        return ""
    user = quote_for_cmdlet(chap.user)
    return f" -AuthenticationType ONEWAYCHAP -ChapUsername {user} -ChapSecret SECRET"


def _linux(name: str, location: str, login: _Login, has_two_gateways: bool) -> Iterator[str]:
    # Without `-o new`, discovery resets node.startup and CHAP in the records of all other targets.
    if login.discovery is None:
        yield f"iscsiadm -m discovery -t sendtargets -p {shlex.quote(location)} -o new"
    else:
        record = f"iscsiadm -m discoverydb -t sendtargets -p {shlex.quote(location)}"
        yield f"{record} -o new"
        yield from _linux_chap(record, "discovery.sendtargets", login.discovery)
        yield f"{record} --discover -o new"
    node = f"iscsiadm -m node -T {shlex.quote(name)}"
    if not has_two_gateways:  # with two gateways, omit the portal in order to log in to both
        node += f" -p {shlex.quote(location)}"
    if login.chap:
        yield from _linux_chap(node, "node.session", login.chap)
    for kind in login.digests:
        yield f"{node} -o update -n 'node.conn[0].iscsi.{kind}Digest' -v CRC32C"
    yield f"{node} -o update -n node.startup -v automatic"
    yield f"{node} --login"
    if has_two_gateways:
        yield "# Then set no_path_retry to 12 in the defaults section of /etc/multipath.conf"


def _linux_chap(record: str, section: str, chap: ChapConfig) -> Iterator[str]:
    for key, value in (("authmethod", "CHAP"), ("username", chap.user), ("password", "SECRET")):
        yield f"{record} -o update -n {section}.auth.{key} -v {shlex.quote(value)}"


def _qemu(location: str, name: str, target: TargetConfig, chap: ChapConfig | None) -> str:
    """Return a qemu-img command. libiscsi does not percent-decode the user name in a URL."""
    url = f"{location}/{name}/{min(target.luns, default=0)}"
    variables = ""
    if chap is not None and _PLAIN.fullmatch(chap.user):
        url = f"{chap.user}%SECRET@{url}"
    elif chap is not None:
        user = shlex.quote(chap.user)
        variables = f"LIBISCSI_CHAP_USERNAME={user} LIBISCSI_CHAP_PASSWORD=SECRET "
    return f"{variables}qemu-img info {shlex.quote(f'iscsi://{url}')}"
