"""The service's firewall rules, and a check of whether initiators can get through."""

import subprocess
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from ..config.messages import Message
from ..config.model import Config
from ..server import local_addresses
from ..windows.firewall_policy import Network, Policy
from .steps import Step
from .system import System


def rule_name(service: str) -> str:
    """Return the name of the main rule. netsh would take a bare "all" for every rule."""
    return f"{service}-iSCSI-In"


def public_rule_name(service: str) -> str:
    """Return the name of the rule for public networks, which include those without a gateway."""
    return f"{service}-iSCSI-Public-In"


def portal_ports(config: Config) -> list[int]:
    return sorted({portal.port for portal in config.server.portals})


def package_steps(system: System, name: str, config: Config) -> list[Step]:
    """Return the steps of `install`, which never opens the web UI to a public network."""
    web, ports = config.server.web, portal_ports(config)
    if web is not None and not ip_address(web.host).is_loopback:
        ports.append(web.port)
    main = _steps(system, rule_name(name), ports, "domain,private")
    return main + _public_steps(system, name, config)


def service_steps(system: System, name: str, config: Config) -> list[Step]:
    """Return the steps of `service install`, which only updates a rule for public networks."""
    steps = _steps(system, rule_name(name), portal_ports(config), "any")
    has_second = system.firewall_policy().has_rule(public_rule_name(name), "public")
    return steps + (_public_steps(system, name, config) if has_second else [])


def upgrade_notes(system: System, name: str) -> Iterator[str]:
    """Yield the command that opens the rules which an upgrade does not add."""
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
    if sys.platform != "win32":
        return
    from ..windows import firewall

    policy = firewall.read_policy()
    if any(one.get("EnableFirewall") for one in policy.settings.values()):
        with suppress(OSError, subprocess.SubprocessError):  # the networks are unknown
            yield from find_blocked(config, services, policy, firewall.read_networks())


def find_blocked(
    config: Config, services: Collection[str], policy: Policy, networks: Mapping[str, Network]
) -> Iterator[Message]:
    """Yield a warning for each portal that has blocked addresses."""
    programs = (sys.executable, getattr(sys, "_base_executable", sys.executable))
    owner = {"app": [*map(str.lower, programs)], "svc": ["*", *map(str.lower, services)]}
    for index, portal in enumerate(config.server.portals):
        blocked = {}
        for endpoint in local_addresses.specific_endpoints([portal]) if portal.port else ():
            ip = ip_address(address := endpoint.host.partition("%")[0])
            if ip.is_loopback or ip.is_link_local or config.server.is_disabled(address):
                continue
            network = networks.get(address, Network())
            if policy.blocks(network, portal.port, owner):
                blocked[address] = network.profile
        if blocked:
            where = ", ".join(f"{address} ({one} network)" for address, one in blocked.items())
            yield (
                ("server", "portals", index),
                f"Windows Firewall blocks port {portal.port} on {where}; if initiators connect"
                f" there, run: New-NetFirewallRule -DisplayName iSCSI-{portal.port} -Protocol TCP"
                f" -LocalPort {portal.port} -LocalAddress {','.join(blocked)}"
                " -RemoteAddress LocalSubnet",
            )
