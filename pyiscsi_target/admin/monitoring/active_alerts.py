"""Builds the single list of alerts that `status`, the web UI, the metrics and the log share."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from ...disks.disk import ServedDisk
from ...disks.served import ServedDisks
from ...server.running_config import RunningConfig
from ..handlers.faults import ActiveFaults
from .alerts.alert import KINDS, Alert
from .alerts.disks import DiskAlerts
from .alerts.lost_disks import LostDisks
from .alerts.lost_files import with_rescue_first
from .alerts.reservations import with_safe_purges
from .alerts.secrets import SecretAlerts
from .notifier import Notifier

Source = Callable[[str], Iterable[Alert]]
"""Returns current alerts. Its argument is the config file to use in suggested commands.

It is called on the event loop at least once per second, so it must not block.
"""

_ORDER = {kind: index for index, kind in enumerate(KINDS)}


class ActiveAlerts:
    """Detects the server's alerts."""

    def __init__(self, running: RunningConfig, disks: ServedDisks, faults: ActiveFaults) -> None:
        self._faults = faults
        self._disks = disks
        self.config_file = running.config.source.argument
        self._of_disks = DiskAlerts(running, self.config_file)
        self.notifier = Notifier(lambda: running.config)
        self.secrets = SecretAlerts(lambda: running.config)
        self.lost_disks = LostDisks(lambda: running.config, disks)
        self._sources: list[Source] = [self.notifier.alerts, self.secrets.find]
        self.add(self.lost_disks.alerts)

    def add(self, *sources: Source) -> None:
        """Add sources of alerts. Each kind that they yield needs a row in `KINDS`."""
        self._sources += sources

    def find(self) -> list[Alert]:
        """Return the current alerts, in the order of `KINDS`."""
        found = [
            disk_alert
            for disk in self._disks.by_name.values()
            for disk_alert in self._of_disks.of(disk)
        ]
        found = self.lost_disks.with_backups(found, self.config_file)
        found = [*with_safe_purges(found, self._disks.units.values())]
        found += [
            source_alert for source in self._sources for source_alert in source(self.config_file)
        ]
        found = with_rescue_first(found, self.config_file)
        freezes = self._faults.freezes()
        for index, alert in enumerate(found):
            if (number := freezes.get(alert.initiator)) is not None:
                text = f"{alert.text} Injected fault {number} freezes this initiator."
                found[index] = replace(alert, text=text)
        return sorted(found, key=lambda alert: _ORDER[alert.kind])

    def harm(self, disk: ServedDisk) -> str | None:
        """Return why a disk is unusable or its data is at risk, or None if it is healthy."""
        return next(
            (alert.harm for alert in self._of_disks.of(disk) if alert.harm is not None), None
        )
