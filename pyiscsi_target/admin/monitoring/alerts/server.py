"""Alerts about the server itself: its portals, Ceph, the other gateway, and its settings."""

from collections.abc import Iterator

from ....config.model import Config
from ....pair.gateway import Gateway
from ....server.portal import Portals
from ....util.remedy import Remedy
from ....util.restart_command import restart_command
from ...control.command_line import command_line
from .alert import Alert


def of_ceph(reason: str | None) -> Iterator[Alert]:
    """Yield an alert if there is a `reason` why the server is waiting for Ceph."""
    if reason is not None:
        yield Alert(
            "ceph_silent",
            f"Ceph disks are unavailable: {reason.removesuffix('.')}.",
            "Logins to their targets are on hold, and the server keeps retrying.",
        )


def of_deferred_keys(config: Config, config_file: str) -> Iterator[Alert]:
    """Yield an alert if changed settings await a restart."""
    if keys := ", ".join(config.source.deferred):
        text = f"The server is still using the old value of {keys}."
        remedy = "Restart the server to apply the change."
        yield Alert("restart_required", text, remedy, restart_command(config_file))


def of_portals(portals: Portals, config_file: str) -> Iterator[Alert]:
    """Yield an alert for each portal that is not listening."""
    for portal, reason in portals.missing.items():
        if portal.host != "::":
            yield Alert(
                "portal_missing",
                f"Portal {portal} is unavailable: {reason}.",
                "The server will listen on it as soon as it can. Check the cable and the"
                " network settings, or correct the portals.",
                others=[
                    Remedy("Change portals", "change-settings", {"set": ["portals"]}, config_file)
                ],
                cause=str(portal),
            )


def of_gateways(gateway: Gateway | None, config_file: str) -> Iterator[Alert]:
    """Yield the alerts of a gateway pair."""
    if gateway is None:
        return
    state, other = gateway.state(), gateway.other
    if state.differs is not None and state.differs.key:
        if state.differs.is_harmful:
            harm = " The standby will not take over."
        elif state.differs.key.endswith("secret_file"):
            harm = " After a failover, initiators will be unable to log in."
        else:
            harm = ""
        yield Alert(
            "gateways_differ",
            f"The configs of the two gateways differ in {state.differs.key}.{harm}",
            "Copy the correct file to both gateways, then reload both:",
            Remedy("Reload the config", "reload", {}, config_file),
        )
    if state.states[other] == "silent":
        is_refusing = state.differs is not None and state.differs.is_harmful
        yield Alert(
            "gateway_silent",
            f'Gateway "{other}" is not responding.',
            "Start it, or check its log. If it has failed permanently and the local config is"
            " correct, move the disks to this gateway:"
            if is_refusing
            else "Start it, or check its log. Failover is not possible without it.",
            command_line("move", config_file, "--force") if is_refusing else None,
        )
    if state.cut_off:
        yield Alert(
            "gateway_cut_off",
            f'These initiators cannot reach the active gateway "{other}":'
            f" {', '.join(state.cut_off)}.",
            "Check the network between them. To move the disks to this gateway, run:",
            command_line("move", config_file),
        )
