"""The short names in a status report, which all front ends display."""

import re
from collections.abc import Iterable, Mapping

from ...config.model import Config, is_pattern
from ...scsi.transport_ids import device_name
from ..control.names import short_names
from ..control.schema import StatusReport

_NAME = re.compile(r'(?:iqn|eui|naa)\.[^\s,"]+')


def shorten(text: str, names: Mapping[str, str]) -> str:
    """Replace the iSCSI names in a message with their short forms, as the web UI does."""

    def replace(match: re.Match[str]) -> str:
        word = match[0]
        name = word if word in names else word.rstrip(".:;)")  # at the end of a sentence
        return names.get(name, name) + word[len(name) :]

    return _NAME.sub(replace, text)


def short_names_in(
    report: StatusReport, config: Config, more: Iterable[str] = ()
) -> dict[str, str]:
    """Return the short form of each initiator and target in the report, the config or `more`."""
    rules = (rule.name for target in config.targets.values() for rule in target.initiators)
    names: set[str | None] = {name for name in rules if name and not is_pattern(name)}
    names.update(config.targets, report["missing"], more)
    names.update(session["initiator"] for session in report["sessions"])
    names.update(alert.get("initiator") for alert in report["alerts"])
    for failover in report["failovers"]:
        names.update((failover["from"], failover["to"]))
    for disk in report["disks"]:
        names.update(disk["write_cache_off_by"])
        reservations = disk["reservations"]
        names.update(registration["initiator"] for registration in reservations["registrations"])
        names.add(device_name(reservations["reserved_by"] or ""))
    return short_names({name for name in names if name}, report["aliases"])
