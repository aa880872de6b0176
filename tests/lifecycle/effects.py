"""What each action must do if it exits 0, and which parts of the config it may change."""

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from itertools import product
from pathlib import Path

from tests.lifecycle.commands import Run
from tests.lifecycle.drives import MIB
from tests.lifecycle.lab import View, short
from tests.lifecycle.processes import Json, require


def size_in_bytes(size: int | str) -> int:
    return size if isinstance(size, int) else int(size.removesuffix("MiB")) * MIB


@dataclass(frozen=True)
class Case:
    """A successful command. Indexing it returns one of its fields, or None."""

    run: Run
    before: View
    after: View

    def __getitem__(self, field: str):
        return self.run.fields.get(field)

    @property
    def result(self) -> Json:
        return self.run.result

    @property
    def target(self) -> Json:
        """The table of the command's target afterwards."""
        name = self["name"] if "target" in self.run.action else self["target"]
        return self.after.target(name or short(self.result["target"])) or {}

    def has(self, table: Json, **fields: str) -> bool:
        """Return whether each key of a table has the value of a field, if that was given."""
        return all(self[field] in (None, table.get(key)) for key, field in fields.items())

    def is_mapped(self, disk: str) -> bool:
        """Return whether a disk is mapped where the command has asked for and has reported."""
        luns = {(one["target"], one["lun"]) for one in self.after.disks[disk]["luns"]}
        if self["no_target"]:
            return not luns
        target = self.result["target"]
        return (target, self.result["lun"]) in luns and self["target"] in (None, short(target))

    def has_snapshot(self) -> list[bool]:
        return [self["snapshot"] in self.after.snapshots(one) for one in self.run.command.disks]

    def has_alert(self, kind: str, **facts: object) -> bool:
        alerts = (one for one in self.after.alerts if one["kind"] == kind)
        return any(facts.items() <= one.items() for one in alerts)

    @property
    def job(self) -> Json:
        return (self.after.jobs | self.after.snapshot_jobs).get(self["name"], {})

    @property
    def disabled_addresses(self) -> list[str]:
        return self.after.config["server"].get("disabled_addresses", [])


def _created(case: Case) -> bool:
    disk = case.after.disks[case["name"]]
    is_placed = case["directory"] is None or f"/{case['directory']}/" in disk["path"]
    if not (is_placed and case.is_mapped(case["name"])):
        return False
    return Path(disk["path"]) not in case.after.files or (  # the next server creates it
        (disk["size_bytes"], disk["format"])
        == (size_in_bytes(case["size"]), case["format"] or "vhdx")
        and (disk["format"] == "raw" or disk["provisioning"] == (case["kind"] or "dynamic"))
    )


def _attached(case: Case) -> bool:
    if case["cdrom"]:
        return case.result["disk"] in case.after.dvd_drives
    disk = case.after.disks[case.result["disk"]]
    is_described = case.has(disk, name="name", block_size="sector_size", description="description")
    return disk["path"].endswith(case["disk"]) and is_described and case.is_mapped(disk["name"])


def _cloned(case: Case) -> bool:
    clone, source = case.after.disks[case["name"]], case.before.disks.get(case["disk"])
    has_size = case["snapshot"] or not source or clone["size_bytes"] == source["size_bytes"]
    is_mapped_as_asked = case.is_mapped(case["name"]) if case["target"] else not clone["luns"]
    return has_size and not clone["snapshots"] and is_mapped_as_asked


def _renamed(case: Case) -> bool:
    old, new = case.before.disks[case["disk"]], case.after.disks[case["name"]]
    return all(old[key] in (None, new[key]) for key in ("path", "luns", "wwn", "description"))


def _took_snapshot(case: Case) -> bool:
    found = [case.after.snapshots(one).get(case["snapshot"]) for one in case.run.command.disks]
    return all(one and not one["job"] and case.has(one, description="description") for one in found)


def _dismissed_crash(case: Case) -> bool:
    servers = {view.status["server"]["pid"] for view in (case.before, case.after) if view.status}
    if len(servers) > 1:  # the step has killed the server again
        return True
    alerts = (case.after.status or {}).get("alerts", ())
    return all(alert["kind"] != "unclean_stop" for alert in alerts)


def _purged(case: Case) -> bool:
    registrations = (one["reservations"]["registrations"] for one in case.after.served.values())
    return all(one["initiator"] != case["initiator"] for its in registrations for one in its)


def _set_secret(case: Case) -> bool:
    def secrets(view: View) -> list[object]:
        chap = view.targets.get(case.result["target"], {}).get("chap", [])
        directory = Path(view.listing["config"]).parent
        entries = [chap] if isinstance(chap, dict) else chap
        return [(one["user"], view.files[directory / one["secret_file"]]) for one in entries]

    old, new = secrets(case.before), secrets(case.after)
    if case["old"] in ("removed", "dropped"):
        return new == (old[-1:] if case["old"] == "dropped" else [])
    return new[:-1] == (old if case["old"] == "kept" else []) and new[-1] not in old


def _allowed(case: Case) -> bool:
    rules = {*case.target["initiators"]}
    return {*(case["initiators"] or [case["initiator"]])} <= rules


def _has_settings(case: Case, table: Json) -> bool:
    table = {**table, **table.get("limits", {})}
    texts = {
        f"{key}={str(value).lower() if isinstance(value, bool) else value}"
        for key, value in table.items()
    }
    return {*(case["set"] or ())} <= texts and table.keys().isdisjoint(case["reset"] or ())


def _changed_snapshot(case: Case) -> bool:
    found = [case.after.snapshots(one)[case["snapshot"]] for one in case.run.command.disks]
    return all(
        case.has(one, description="description")
        and (
            not (case["retention"] and one["job"]) or one["exempt"] == (case["retention"] == "keep")
        )
        for one in found
    )


def _changed_target(case: Case) -> bool:
    table = case.target
    is_enabled = "enabled" if table.get("enabled", True) else "disabled"
    facts = {**table, "state": is_enabled, "chap": "on" if table.get("chap") else "off"}
    rules = table.get("initiators", [])
    return (
        _has_settings(case, table)
        and case.has(facts, state="state", chap="chap", description="description")
        and (not rules if case["deny_all"] else case["allow"] in (None, rules))
    )


def _backed_up(case: Case) -> bool:
    backup = case.after.backups[Path(case.result["backup"])]
    formats = {image.entry.format for image in backup.images.values()}
    return (
        str(backup.path.parent).endswith(case["folder"])
        and backup.images.keys() == {*(case["disk"] or case.before.disks)}
        and (case["format"] in (None, "automatic") or formats <= {case["format"]})
    )


def _ran_job(case: Case) -> bool:
    if "destination" in case.job:
        new = case.after.backups.keys() - case.before.backups.keys()
        return [case.after.backups[one].images.keys() for one in new] == [case.after.disks.keys()]

    def taken(view: View, disk: str) -> set[str]:
        return {one["taken"] for one in view.snapshots(disk).values() if one["job"] == case["name"]}

    disks = case.job.get("disks") or case.after.targets[case.job["target"]].get("luns", {}).values()
    images = case.after.disks.keys() & disks
    return all(taken(case.after, one) - taken(case.before, one) for one in images)


def _has_job_settings(case: Case) -> bool:
    defaults = {"verify": "weekly", "every_hours": 24}
    keys = {"time": "time", "keep": "keep", "verify": "verify", "every_hours": "every"}
    disks = case.run.command.disks
    has_target = case["target"] in (None, short(case.job.get("target", "")))
    return (
        case.has(defaults | case.job, **keys)
        and has_target
        and disks in ([], case.job.get("disks"))
    )


def _forgot(case: Case) -> bool:
    if case["disk"]:
        return any(".released" in one.name for one in case.after.files.keys() - case.before.files)
    return not case.has_alert("backup_destination_changed", destination=case.result["folder"])


@dataclass(frozen=True)
class Effect:
    is_done: Callable[[Case], object]
    changes: str = ""
    """Patterns for the `config_changes` that it may make, with `{field}` for a field's value."""


_JOBS = "*snapshot_jobs/*"  # jobs follow their disks and targets
_MAPS = "targets/*/luns/{name}"
_NEW_DISK = f"+disks/* targets/*/luns/* {_JOBS}"
_TARGET = "targets/{name}/*"
_RULES = "targets/{target}/initiators"

EFFECTS = {
    "create-disk": Effect(_created, f"+disks/{{name}} {_MAPS}"),
    "attach": Effect(_attached, _NEW_DISK),
    "clone": Effect(_cloned, f"+disks/{{name}} {_MAPS}"),
    "map": Effect(lambda case: case.is_mapped(case["disk"]), "targets/{target}/luns/{disk}"),
    "unmap": Effect(
        lambda case: case["disk"] not in case.target.get("luns", {}).values(),
        "targets/{target}/luns/{disk}",
    ),
    "grow": Effect(
        lambda case: case.after.disks[case["disk"]]["size_bytes"] == size_in_bytes(case["size"]),
        "disks/{disk}/size",
    ),
    "rename": Effect(
        _renamed, f"-disks/{{disk}} +disks/{{name}} targets/*/luns/{{disk}} {_MAPS} {_JOBS}"
    ),
    "describe": Effect(
        lambda case: case.has(case.after.disks[case["disk"]], description="description"),
        "disks/{disk}/description",
    ),
    "change-disk": Effect(
        lambda case: _has_settings(case, case.after.config["disks"][case["disk"]]),
        "disks/{disk}/{setting}",
    ),
    "change-disc": Effect(
        lambda case: case.after.dvd_drives[case["disk"]]["path"].endswith(
            case["image"] or "empty:"
        ),
        "disks/{disk}/path",
    ),
    "detach": Effect(
        lambda case: case["disk"] not in case.after.disks,
        f"-disks/{{disk}} targets/*/luns/{{disk}} {_JOBS}",
    ),
    "delete-image": Effect(
        lambda case: (
            case["confirm"] == case["name"] and Path(case.result["path"]) not in case.after.files
        )
    ),
    "rescue": Effect(lambda case: True),  # only a cluster loses files
    "accept-device": Effect(lambda case: False),  # the lab has no block devices
    "snapshot": Effect(_took_snapshot),
    "restore": Effect(lambda case: all(case.has_snapshot()), "disks/{disks}/size"),
    "delete-snapshot": Effect(lambda case: not any(case.has_snapshot())),
    "change-snapshot": Effect(_changed_snapshot),
    "clear-lost-reservations": Effect(
        lambda case: not case.after.served.get(case["disk"], {}).get("problem")
    ),
    "clear-lost-writes": Effect(
        lambda case: all(
            case["initiator"] not in disk["stale_hosts"] for disk in case.after.served.values()
        )
    ),
    "allow": Effect(_allowed, _RULES),
    "admit": Effect(_allowed, _RULES),
    "deny": Effect(lambda case: case["initiator"] not in case.target.get("initiators", ()), _RULES),
    "dismiss": Effect(
        lambda case: not case.has_alert("initiator_refused", initiator=case["initiator"])
    ),
    "dismiss-alert": Effect(_dismissed_crash),
    "free": Effect(_purged),
    "password": Effect(_set_secret, "targets/{target}/*chap"),
    "add-target": Effect(
        lambda case: case.target.get("initiators", []) == (case["allow"] or []), "+targets/{name}"
    ),
    "change-target": Effect(_changed_target, _TARGET),
    "validate": Effect(lambda case: case.result),  # the model checks that it has written nothing
    "disable-target": Effect(lambda case: not case.target["enabled"], "targets/{name}/enabled"),
    "enable-target": Effect(
        lambda case: case.target.get("enabled", True), "targets/{name}/enabled"
    ),
    "remove-target": Effect(
        lambda case: (
            case.after.target(case["name"]) is None
            and case.after.disks.keys()
            >= {
                name
                for name, disk in case.before.disks.items()
                if case["keep_disks"]
                or {short(it["target"]) for it in disk["luns"]} != {case["name"]}
            }
        ),
        f"-targets/{{name}} -disks/* {_JOBS}",
    ),
    "disable-portal": Effect(
        lambda case: case["address"] in case.disabled_addresses, "server/disabled_addresses"
    ),
    "enable-portal": Effect(
        lambda case: case["address"] not in case.disabled_addresses, "server/disabled_addresses"
    ),
    "change-settings": Effect(
        lambda case: _has_settings(case, case.after.config["server"]),
        "server/{setting} server/discovery",
    ),
    "reload": Effect(lambda case: not any((case.after.listing["pending"] or {}).values())),
    "add-notification": Effect(
        lambda case: case["name"] in case.after.config["notifications"], "+notifications/{name}"
    ),
    "change-notification": Effect(
        lambda case: case["name"] in case.after.config["notifications"], "notifications/{name}/*"
    ),
    "test-notification": Effect(lambda case: not any(case.result["notifications"].values())),
    "remove-notification": Effect(
        lambda case: case["name"] not in case.after.config.get("notifications", ()),
        "-notifications/{name}",
    ),
    "backup": Effect(_backed_up),
    "verify-backups": Effect(lambda case: not case.result["damaged"]),
    "restore-disk": Effect(
        lambda case: not (case.after.disks[case.result["disk"]]["luns"] and case["as_copy"]),
        f"{_NEW_DISK} disks/*/size disks/*/differencing_of disks/*/thin",
    ),
    "restore-server": Effect(lambda case: {*case.result["disks"]} <= case.after.disks.keys(), "*"),
    "restore-identity": Effect(
        lambda case: all(
            (case.before.disks[one]["wwn"] == case.after.disks[one]["wwn"])
            == bool(case["keep_current"])
            for one in case.result["disks"]
        )
    ),
    "delete-backup": Effect(lambda case: not os.path.lexists(case.result["backup"])),
    "accept-destination": Effect(
        lambda case: (
            not case.has_alert("backup_destination_changed", destination=case.result["folder"])
        )
    ),
    "forget-destination": Effect(_forgot),
    "add-backup-job": Effect(_has_job_settings, "+backup_jobs/{name}"),
    "add-snapshot-job": Effect(_has_job_settings, "+snapshot_jobs/{name}"),
    "change-backup-job": Effect(_has_job_settings, "*_jobs/{name}/*"),
    "run-backup-job": Effect(_ran_job),
    "cancel-backup-job": Effect(lambda case: case.job),  # `cancel_job` checks how the run ends
    "remove-backup-job": Effect(lambda case: not case.job, "-*_jobs/{name}"),
}


def config_changes(before: View, after: View) -> Iterator[str]:
    """Yield `+table/name` or `-table/name` for whole entries, and `table/name/key` for keys."""

    def changed(old: Json, new: Json) -> list[str]:
        return [key for key in old | new if old.get(key) != new.get(key)]

    for table in changed(before.config, after.config):
        old, new = before.config.get(table, {}), after.config.get(table, {})
        for name in changed(old, new):
            if table == "server":
                yield f"server/{name}"
            elif name not in old or name not in new:
                yield f"{'+' if name in new else '-'}{table}/{short(name)}"
            else:
                prefix = f"{table}/{short(name)}"
                yield from (
                    f"{prefix}/{key}" for key in changed(old[name], new[name]) if key != "luns"
                )
                luns = old[name].get("luns", {}).items() ^ new[name].get("luns", {}).items()
                yield from (f"{prefix}/luns/{disk}" for _, disk in luns)


def _patterns(run: Run) -> Iterator[str]:
    keys = [one.partition("=")[0] for name in ("set", "reset") for one in run.fields.get(name, ())]
    for pattern in EFFECTS[run.action].changes.split():
        for disk, key in product(run.command.disks or ["*"], keys or [""]):
            yield pattern.format_map({"target": "*", **run.fields, "disks": disk, "setting": key})


def check_effects(before: View, runs: Sequence[Run], after: View) -> None:
    """Check that the commands of a step have done their work, and nothing else to the config."""
    acted = [run for run in runs if run.may_have_acted]
    patterns = [pattern for run in acted for pattern in _patterns(run)]
    if "+disks/*" in patterns:  # one command may add a disk that the other has just removed
        patterns += [f"{one[1:]}/*" for one in patterns if one.startswith("-disks/")]
    for change in config_changes(before, after):
        is_allowed = any(fnmatch(change, pattern) for pattern in patterns)
        require(is_allowed, "a command changes only what it is asked to", change)
    _check_jobs(before, after, is_edited=any("job" in run.action for run in acted))
    for run in (one for one in acted if one.succeeded):
        if all(other is run or _are_independent(run, other) for other in acted):
            try:
                is_done = EFFECTS[run.action].is_done(Case(run, before, after))
            except KeyError:  # something that it should have created is missing
                is_done = False
            require(is_done, "a command that exits 0 has done its work", run.command)


def _check_jobs(before: View, after: View, *, is_edited: bool) -> None:
    """Check that snapshot jobs follow their disks through renames, and drop the removed ones."""
    for name, job in after.snapshot_jobs.items():
        exist = {*job.get("disks", ())} <= after.disks.keys() and job.get("target") in (
            None,
            *after.targets,
        )
        require(exist, "jobs refer only to what is in the config", (name, job))
    names = {disk["path"]: name for name, disk in after.disks.items()}
    for name, job in before.snapshot_jobs.items() if not is_edited else ():
        paths = (before.disks[one]["path"] for one in job.get("disks", ()))
        wanted = [names[path] for path in paths if path in names]
        found = after.snapshot_jobs.get(name, {}).get("disks", [])
        require(
            found[: len(wanted)] == wanted, "jobs keep their remaining disks", (name, found, wanted)
        )


# The outcome of these depends on more than the objects that they name, or affects more.
_BROAD = ("backup", "restore-", "target", "attach", "destination", "job", "free", "dismiss")


def _are_independent(one: Run, other: Run) -> bool:
    """Return whether neither command can undo or alter the effect of the other."""

    def subjects(run: Run) -> set[object]:
        keys = ("name", "address", "initiator")
        found = {*run.command.disks, *filter(None, map(run.fields.get, keys))}
        is_about_access = run.action in ("allow", "admit", "deny", "password")
        return found | {"access" if is_about_access else run.action}

    is_broad = any(word in run.action for word in _BROAD for run in (one, other))
    return not is_broad and subjects(one).isdisjoint(subjects(other))
