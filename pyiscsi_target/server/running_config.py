"""What the server serves now: the config, and what was made from it.

There is one such object, and all parts of the server look things up in it. So a reload changes
everything in one step.
"""

from collections.abc import Callable, Mapping, Sequence
from weakref import WeakValueDictionary

from ..config.model import Config
from ..config.values import Endpoint
from ..scsi.logical_unit import LogicalUnit
from ..scsi.scheduling.rate_limits import RateLimit
from ..scsi.target_device import TargetDevice
from .access.acl import ConfiguredTargets
from .access.denied_logins import Refusals
from .identity.lun_history import LunDisks
from .login_routing import FindTarget
from .portal import Portal


class RunningConfig:
    """`units` are the disks by name, and `devices` the targets by name.

    `ports` has the relative target ports by target name and portal group tag.
    """

    def __init__(self, config: Config, units: Mapping[str, LogicalUnit]) -> None:
        """`units` may still be empty. Call `change` when the disks are there."""
        self.config = config
        self.targets = ConfiguredTargets(config)
        self.units = units
        self.offline = config.offline_disks  # the disks whose targets are all disabled
        self.devices: Mapping[str, TargetDevice] = {}
        self.portals: Sequence[Portal] = ()
        self.refusals = Refusals()
        self.find_target: FindTarget | None = None  # None: all targets are here
        self.on_news: Callable[[], None] = lambda: None  # see `pair.takeover_notice`
        self.twins: Mapping[int, Endpoint] = {}  # of the other gateway, by portal group tag
        self.ports: Mapping[tuple[str, int], int] = {}
        # By target and initiator; the nexuses keep them
        self._rate_limits: WeakValueDictionary[tuple[str, str], RateLimit] = WeakValueDictionary()

    def change(
        self,
        config: Config,
        portals: Sequence[Portal],
        ports: Mapping[tuple[str, int], int],
        exchanged: Mapping[str, LunDisks],
    ) -> None:
        """Serve the targets of this config from now on. Open sessions stay as they are.

        `exchanged` are the disks at LUNs that had others before, by target.
        """
        self.config = config
        self.targets = ConfiguredTargets(config)
        self.offline = config.offline_disks
        self.portals = portals
        self.ports = ports
        devices = {name: self.devices.get(name) or TargetDevice(name) for name in config.targets}
        for name, device in devices.items():
            device.units = frozenset(self.units[disk] for disk in config.targets[name].disks)
            device.exchanged = {**device.exchanged, **exchanged.get(name, {})}
        self.devices = devices
        ports_of: dict[LogicalUnit, list[int]] = {unit: [] for unit in self.units.values()}
        for (name, _), port in ports.items():
            for unit in devices[name].units:
                ports_of[unit].append(port)
        for unit, its_ports in ports_of.items():
            unit.target_ports = tuple(its_ports)
        self._limit_disks()

    def _limit_disks(self) -> None:
        limited = {
            disk
            for target in self.config.targets.values()
            if any(rule.has_rate_limit for rule in target.initiators)
            for disk in target.disks
        }
        for name, disk in self.config.disks.items():
            self.units[name].rate_limits.change(
                disk.max_iops, disk.max_throughput, of_initiators=name in limited
            )

    def rate_limit_for(
        self, target_name: str, initiator_name: str, address: str
    ) -> RateLimit | None:
        """The limit that an initiator has on a target: one for all its sessions and disks there.

        If its sessions match rules with different limits, the last call decides for all.
        """
        rule = self.targets.rule_for(target_name, initiator_name, address)
        key = target_name, initiator_name
        limit = self._rate_limits.get(key)
        if limit is None and rule is not None and rule.has_rate_limit:
            limit = self._rate_limits[key] = RateLimit()
        if limit is not None and rule is not None:
            limit.change(rule.max_iops, rule.max_throughput)
        return limit

    def lift_rate_limits(self) -> None:
        """Let all commands begin that wait for a limit, and limit none any more."""
        for unit in self.units.values():
            unit.rate_limits.change(None, None, of_initiators=False)
        for limit in self._rate_limits.values():
            limit.change(None, None)

    def luns_for(
        self, target_name: str, initiator_name: str, address: str
    ) -> dict[int, LogicalUnit] | None:
        """The LUN map of an initiator. None: no such target, or the initiator is not admitted."""
        admitted = self.targets.admit(target_name, initiator_name, address)
        if admitted is None:
            return None
        return {lun: self.units[disk] for lun, disk in admitted.items()}
