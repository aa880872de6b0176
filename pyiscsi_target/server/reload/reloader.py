"""Applies another config to the running server: all of it, or nothing.

1. Prepare all that can fail: bind ports, open disks, store identities and port numbers. The server
   still serves the old config. If anything fails, that is undone.
2. Change everything in one step of the event loop, so nobody ever sees half of it.
3. End what is gone: sessions, commands, disks. If a disk hangs, that goes on after the reload.
4. Let disks grow.

Sessions that a change does not concern are not touched.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Self

from ...config.model import Config
from ...disks.changes import DiskChanges
from ...disks.served import ServedDisks
from ...scsi.logical_unit import LogicalUnit
from ...scsi.target_device import leave
from ...scsi.task import Nexus
from ...state.store import StateStore
from ...util.threads import run_in_thread
from ..connections import Connections
from ..identity.lun_history import LunDisks, remember_luns
from ..identity.port_numbers import number_ports, portal_tags
from ..portal import Portals
from ..running_config import RunningConfig
from ..sessions import Session
from .plan import DiskUse, Fate, OpenSession, Plan, fate, make_plan

END_TIMEOUT_S = 15.0  # for the commands that the new config does not allow


class HarmfulReload(Exception):
    """Hosts use what the reload would remove. `plan` says what, and nothing has changed."""

    def __init__(self, plan: Plan) -> None:
        super().__init__("hosts use what would be removed")
        self.plan = plan


class PortAndLunIds(NamedTuple):
    """What hosts know the parts of a config by. `luns`: those that get another disk."""

    tags: list[int]  # of the portals
    ports: Mapping[tuple[str, int], int]
    luns: Mapping[str, LunDisks]

    @classmethod
    def of(cls, config: Config, state: StateStore) -> Self:
        """Those of a config. New ones are stored first. Blocking. Raises StateError."""
        tags = portal_tags(config, state)
        ports = number_ports(list(config.targets), tags, state)
        return cls(tags, ports, remember_luns(config, state))


class _Served(NamedTuple):
    """What is served before a reload: the config, with the sizes that disks have got since.

    `sizes_bytes`: of the disks that are ready. `replaced`: disks with another file at their path.
    """

    config: Config
    sizes_bytes: Mapping[str, int]
    replaced: frozenset[str]


@dataclass(frozen=True, slots=True)
class Reloader:
    """The parts of the server that a reload changes."""

    service: RunningConfig
    disks: ServedDisks
    portals: Portals
    connections: Connections
    state: StateStore

    async def plan(self, config: Config) -> Plan:
        """What changes if this config is served."""
        await self.disks.look()
        return self._plan(self._served(), config)

    def _served(self) -> _Served:
        disks = self.disks.by_name
        configs = {name: disk.config for name, disk in disks.items()}
        units = self.disks.units.items()
        return _Served(
            self.service.config.model_copy(update={"disks": configs}),
            {name: unit.store.size_bytes for name, unit in units if unit.store.is_ready},
            frozenset(name for name, disk in disks.items() if disk.is_replaced),
        )

    def _plan(self, served: _Served, config: Config) -> Plan:
        return make_plan(
            served.config,
            config,
            {name: _use(unit, served) for name, unit in self.disks.units.items()},
            [
                _open_session(session, session.nexus)
                for session in self.connections.sessions.by_key.values()
                if session.nexus is not None
            ],
        )

    async def apply(self, config: Config, *, force: bool) -> list[str]:
        """Serve this config. Returns what does not work yet: disks that hang or cannot grow, and
        addresses that this host does not have.

        Raises HarmfulReload, PortalError, StorageError or StateError if nothing has changed.
        """
        served = self._served()
        changes = DiskChanges(self.disks, config)
        try:
            missing = self.portals.prepare(config.server.portals)
            async with changes.prepared():
                plan = self._plan(served, config)  # hosts may have logged in meanwhile
                if plan.harmful and not force:
                    raise HarmfulReload(plan)
                # Not earlier: this forgets numbers of removed targets, to which reservations refer.
                tags, ports, luns = await run_in_thread(
                    partial(PortAndLunIds.of, config, self.state)
                )
                accept = self.connections.accept
                portals = self.portals.change(config.server.portals, tags, accept)
                changes.apply()
                # Their writes that wait or are on their way belong to the old file.
                exchanged = {unit for unit in changes.reopened() if unit.name in served.sizes_bytes}
                self.connections.drop_users(exchanged, "a disk has been exchanged")
                self.service.change(config, portals, ports, luns)
                ending, leaving = self._change_sessions()
        finally:
            self.portals.discard()
        errors = [f"portal {endpoint}: {why}" for endpoint, why in missing.items()]
        try:
            async with asyncio.timeout(END_TIMEOUT_S):
                await asyncio.shield(self.disks.end(self._end(ending, leaving, changes)))
        except TimeoutError:
            errors.append(
                "commands that the new config does not allow still wait for a disk that hangs, and"
                " may write to it"
            )
        return errors + await changes.grow()

    async def _end(
        self,
        ending: list[Session],
        leaving: list[tuple[Nexus, set[LogicalUnit]]],
        changes: DiskChanges,
    ) -> None:
        """Return when nothing runs any more that the new config does not allow."""
        await asyncio.gather(
            self.connections.end_sessions(ending, "the config has changed"),
            *(leave(units, nexus) for nexus, units in leaving),
        )
        await changes.close_removed()

    def _change_sessions(self) -> tuple[list[Session], list[tuple[Nexus, set[LogicalUnit]]]]:
        """Give sessions their new LUNs and rate limits.

        Returns the sessions that must end, and the disks that others have lost.
        """
        ending, leaving = [], []
        for session in self.connections.sessions.by_key.values():
            nexus, device = session.nexus, session.device
            if nexus is None or device is None:
                continue
            luns = self.service.luns_for(device.name, nexus.initiator_name, session.address)
            its_fate = fate(_open_session(session, nexus), None if luns is None else _names(luns))
            nexus.limit = self.service.rate_limit_for(
                device.name, nexus.initiator_name, session.address
            )
            units = set() if luns is None else set(luns.values())
            for unit in set(nexus.luns.values()) - units:
                unit.taken_from(nexus)
            if luns is None or its_fate is Fate.LOGS_IN_AGAIN:
                # Until it has logged out, it can use what it keeps.
                nexus.luns = {lun: unit for lun, unit in nexus.luns.items() if unit in units}
                ending.append(session)
            elif its_fate is Fate.GETS_LUNS:
                before = nexus.luns
                nexus.lost_luns |= _names(_seen(nexus, before))
                nexus.luns = luns
                leaving.append((nexus, device.luns_changed(nexus)))
                for unit in set(luns.values()) - set(before.values()):
                    if unit.name not in nexus.lost_luns.values():
                        unit.attentions.unseen.add(nexus)
        return ending, leaving


def _open_session(session: Session, nexus: Nexus) -> OpenSession:
    return OpenSession(
        nexus.initiator_name,
        session.address,
        session.agreement.terms.name or "",
        _names(nexus.luns),
        nexus.lost_luns,
    )


def _seen(nexus: Nexus, luns: Mapping[int, LogicalUnit]) -> dict[int, LogicalUnit]:
    """The disks that the initiator may have looked at."""
    return {lun: unit for lun, unit in luns.items() if nexus not in unit.attentions.unseen}


def _names(luns: Mapping[int, LogicalUnit]) -> dict[int, str]:
    return {lun: unit.name for lun, unit in luns.items()}


def _use(unit: LogicalUnit, served: _Served) -> DiskUse:
    attentions = unit.attentions
    users = [nexus for nexus in attentions.nexuses if nexus not in attentions.unseen]
    return DiskUse(
        served.sizes_bytes.get(unit.name),
        initiators=tuple(dict.fromkeys(nexus.initiator_name for nexus in users)),
        reserved=unit.reserved_by is not None or unit.reservations.reservation is not None,
        is_replaced=unit.name in served.replaced,
    )
