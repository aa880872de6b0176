"""The service's firewall rules, and a check of whether initiators can get through."""

import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from urllib.parse import urlsplit

from ..config.messages import Message
from ..config.model import Config
from ..server import local_addresses
from ..windows.firewall_policy import Block, Cause, Network, Policy
from .steps import Step
from .system import System

_REMEDIES = {
    Cause.NO_ALLOW_RULE: "run: New-NetFirewallRule -DisplayName iSCSI-{port} -Protocol TCP"
    " -LocalPort {port} -LocalAddress {addresses} -RemoteAddress LocalSubnet",
    Cause.BLOCK_RULE: 'disable the inbound block rule "{rule}" in wf.msc, because it overrides all'
    " allow rules (Windows adds such a rule if its prompt about Python is dismissed)",
    Cause.MANAGED_BLOCK_RULE: 'ask your domain administrator to change the block rule "{rule}",'
    " which comes from Group Policy and overrides all allow rules",
    Cause.LOCAL_RULES_IGNORED: "ask your domain administrator to allow the port, because Group"
    " Policy ignores local rules (AllowLocalPolicyMerge=0)",
    Cause.NO_EXCEPTIONS: 'turn off "Block all incoming connections" for that profile in wf.msc or'
    " in Group Policy, because it overrides all allow rules",
}


def rule_name(service: str) -> str:
    """Return the name of the main firewall rule.

    The suffix matters for a service named "all", which netsh would take to mean every rule.
    """
    return f"{service}-iSCSI-In"


def public_rule_name(service: str) -> str:
    """Return the name of the rule for public networks, which include those without a gateway."""
    return f"{service}-iSCSI-Public-In"


def portal_ports(config: Config) -> list[int]:
    return sorted({portal.port for portal in config.server.portals})


def package_steps(system: System, name: str, config: Config) -> list[Step]:
    """Return the firewall steps of `install`, which never opens the web UI to public networks."""
    web, ports = config.server.web, portal_ports(config)
    if web is not None and not ip_address(web.host).is_loopback:
        ports.append(web.port)
    main = _steps(system, rule_name(name), ports, "domain,private")
    return main + _public_steps(system, name, config)


def service_steps(system: System, name: str, config: Config) -> list[Step]:
    """Return the firewall steps of `service install`.

    They update the separate rule for public networks if it exists, but never add it.
    """
    steps = _steps(system, rule_name(name), portal_ports(config), "any")
    has_second = system.firewall_policy().has_rule(public_rule_name(name), "public")
    return steps + (_public_steps(system, name, config) if has_second else [])


def upgrade_notes(system: System, name: str) -> Iterator[str]:
    """If no rule covers public networks, yield a note on how to add one. An upgrade adds none."""
    policy, rules = system.firewall_policy(), (rule_name(name), public_rule_name(name))
    if not any(policy.has_rule(rule, "public") for rule in rules):
        yield (
            "The firewall is not changed. To also allow iSCSI on public networks, such as a Hyper-V"
            f" internal switch, run: pyiscsi-target install --name {name} --firewall"
        )


def _public_steps(system: System, name: str, config: Config) -> list[Step]:
    return _steps(system, public_rule_name(name), portal_ports(config), "public", lan_only=True)


def _steps(
    system: System, rule: str, ports: Collection[int], profiles: str, *, lan_only: bool = False
) -> list[Step]:
    """Return the step that opens `ports`, if there are any. `profiles` is in netsh's syntax."""
    if not (fixed := sorted({*ports} - {0})):
        return []
    scope = f"profile: {profiles}{'; from the local subnet, on LAN interfaces' if lan_only else ''}"
    allow = partial(system.allow_ports, rule, fixed, profiles, lan_only=lan_only)
    return [Step(f"allow inbound TCP port {','.join(map(str, fixed))} ({scope})", allow)]


def blocked_portals(config: Config, services: Collection[str]) -> Iterator[Message]:
    """Warn of the networks on which Windows Firewall blocks a portal. Takes a few seconds."""
    return _with_firewall(partial(find_blocked, config, services))


def blocked_link(url: str, services: Collection[str]) -> Iterator[str]:
    """Warn if Windows Firewall blocks other computers from opening `url`. Takes a few seconds."""
    return _with_firewall(partial(find_blocked_link, url, services))


def _with_firewall[T](find: Callable[[Policy, Mapping[str, Network]], Iterator[T]]) -> Iterator[T]:
    if sys.platform != "win32":
        return
    from ..windows import firewall

    policy = firewall.read_policy()
    if any(settings.get("EnableFirewall") for settings in policy.settings.values()):
        with suppress(OSError, subprocess.SubprocessError):  # the networks are unknown
            yield from find(policy, firewall.read_networks())


def find_blocked(
    config: Config, services: Collection[str], policy: Policy, networks: Mapping[str, Network]
) -> Iterator[Message]:
    """Yield a warning for each cause that blocks some addresses of a portal."""
    for index, portal in enumerate(config.server.portals):
        endpoints = local_addresses.specific_endpoints([portal]) if portal.port else ()
        addresses = [endpoint.host.partition("%")[0] for endpoint in endpoints]
        enabled = [address for address in addresses if not config.server.is_disabled(address)]
        for what, remedy in _blocks(enabled, portal.port, services, policy, networks):
            yield ("server", "portals", index), f"{what}; if initiators connect there, {remedy}"


def find_blocked_link(
    url: str, services: Collection[str], policy: Policy, networks: Mapping[str, Network]
) -> Iterator[str]:
    """Yield a warning if the address in `url` is blocked. For a host name, check all addresses."""
    parts = urlsplit(url)
    try:
        addresses = [str(ip_address(parts.hostname or ""))]
    except ValueError:
        addresses = [] if parts.hostname == "localhost" else [*networks]
    for what, remedy in _blocks(addresses, parts.port or 443, services, policy, networks):
        yield (
            f"{what}, so other computers cannot open the link there. Open it on this computer, or"
            f" {remedy}"
        )


def _blocks(
    addresses: Iterable[str],
    port: int,
    services: Collection[str],
    policy: Policy,
    networks: Mapping[str, Network],
) -> Iterator[tuple[str, str]]:
    """Yield what is blocked and its remedy, for each cause."""
    programs = (sys.executable, getattr(sys, "_base_executable", sys.executable))
    owner = {"app": [*map(str.lower, programs)], "svc": ["*", *map(str.lower, services)]}
    found: dict[Block, dict[str, str]] = {}
    for address in addresses:
        ip, network = ip_address(address), networks.get(address, Network())
        is_remote = not (ip.is_loopback or ip.is_link_local)
        if is_remote and (block := policy.block_of(network, port, owner)):
            found.setdefault(block, {})[address] = network.profile
    for (cause, rule), blocked in found.items():
        where = ", ".join(
            f"{address} ({blocked_network} network)" for address, blocked_network in blocked.items()
        )
        remedy = _REMEDIES[cause].format(port=port, addresses=",".join(blocked), rule=rule)
        yield f"Windows Firewall blocks port {port} on {where}", remedy
