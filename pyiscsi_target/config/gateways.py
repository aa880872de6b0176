"""The config of a gateway pair: two servers that share Ceph disks, one active and one standby.

Both read the same file, and each identifies itself by its own IP addresses. If both run on one
machine, an environment variable selects the gateway.
"""

import os
from collections.abc import Iterator, Mapping

from ..storage import schemes
from .messages import Message
from .model import Config, GatewayConfig
from .own_addresses import has_address

OWN_NAME = "PYISCSI_TARGET_GATEWAY"
PING_INTERVAL_S = 3.0
NO_GATEWAY = (
    "this machine's addresses match neither gateway, or both; correct their portals, or set the"
    f" environment variable {OWN_NAME} to the name of this gateway"
)


def own_gateway(gateways: Mapping[str, GatewayConfig]) -> str | None:
    """Return the name of the local gateway, or None if neither or both match."""
    if (name := os.environ.get(OWN_NAME)) is not None:
        return name if name in gateways else None
    own = [name for name, gateway in gateways.items() if _has_addresses(gateway)]
    return own[0] if len(own) == 1 else None


def _has_addresses(gateway: GatewayConfig) -> bool:
    """Return whether any of the gateway's addresses is local. The others may not be up yet."""
    return any(has_address(portal.host) for portal in gateway.portals)


def as_gateway(config: Config) -> Config:
    """Return the config with the local gateway's portals, if this server is a gateway.

    A gateway must quickly notice that it has lost all initiators, so it also pings them more often.
    """
    name = own_gateway(config.gateways) if config.gateways else None
    if name is None:
        return config
    changed: dict[str, object] = {"portals": config.gateways[name].portals}
    if "ping_interval_s" not in config.server.model_fields_set:
        changed["ping_interval_s"] = PING_INTERVAL_S
    server = config.server.model_copy(update=changed)
    return config.model_copy(update={"server": server})


def gateway_errors(config: Config) -> Iterator[Message]:
    """Yield the errors that prevent a gateway pair from serving this config."""
    gateways = config.gateways
    if not gateways:
        return
    if len(gateways) != 2:
        yield (
            ("gateways",),
            f"must define exactly two gateways, not {len(gateways)}",
        )
        return
    if not config.disks:
        yield ("gateways",), "needs disks to share; add them under [disks]"
    if "portals" in config.server.model_fields_set:
        yield ("server", "portals"), "each gateway has its own portals; remove these"
    if config.server.disabled_addresses:
        yield (
            ("server", "disabled_addresses"),
            "cannot be used with gateways, which redirect logins to each other; edit their portals",
        )
    (first_name, first), (other, second) = gateways.items()
    if len(first.portals) != len(second.portals):
        yield ("gateways", other, "portals"), f'needs as many addresses as gateway "{first_name}"'
    for portal in second.portals:
        if portal in first.portals:
            yield (
                ("gateways", other, "portals"),
                f'{portal} is also a portal of gateway "{first_name}"',
            )
    for name, gateway in gateways.items():
        for portal in gateway.portals:
            if not portal.port or portal.host in ("0.0.0.0", "::"):
                yield (
                    ("gateways", name, "portals"),
                    f"{portal} cannot be the target of a redirect; use a specific address and port",
                )
    for name, disk in config.disks.items():
        if not schemes.is_in_ceph(disk.path):
            yield (
                ("disks", name, "path"),
                "is not a Ceph image, so the gateways cannot share it; use rbd:POOL/IMAGE, or"
                " remove [gateways]",
            )
