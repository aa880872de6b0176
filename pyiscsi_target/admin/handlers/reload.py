"""The `reload` request: read the config file again and apply it.

The response lists the `changes`, whether they were `applied`, and what prevented that: `problems`
in the file, or `harmful` changes, which need `force` and which `reasons` repeats without their
locations. `errors` lists what is not working yet, such as hung disks, and `warnings` what will not
work at the next login or the next start. Everything is also logged, because a reload triggered by a
signal has no client.
"""

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from ...config.access_edits import with_access_of
from ...config.load import ConfigError, Problem, load_config, warnings_of
from ...config.messages import Message
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...config.secret_uses import reload_findings
from ...disks.changes import DiskChanges
from ...log import log_event
from ...server.portal import PortalError
from ...server.reload.failed_disks import failure_warnings, reopenings
from ...server.reload.plan import Finding, Plan, as_restarted, defer_restart, revokes_access
from ...server.reload.reloader import HarmfulReload, Reloader
from ...state.store import StateError
from ...storage.base import StorageError
from ...util.threads import run_in_thread
from ..control import OR_FORCE, ControlError, Json
from ..control.requests import ReloadRequest
from ..hosting.container_files import stale_files
from ..hosting.next_start import next_start_findings
from ..hosting.web_process import web_listeners

_log = logging.getLogger(__name__)


async def answer_reload(request: ReloadRequest, file: Path, reloader: Reloader) -> Json:
    """Reload the config. Raises ControlError on failure, in which case nothing has changed."""
    await run_in_thread(partial(_require_same_file, request.config, file))
    dry_run, force = request.dry_run, request.force
    if dry_run and request.candidate:
        file = await run_in_thread(partial(_as_sibling, Path(request.candidate), file))
    try:
        config = await run_in_thread(partial(_load, request, file, reloader.running.config))
    except ConfigError as error:
        return _response(file, problems=error.problems, logs=not dry_run)
    restarted, config = config, defer_restart(reloader.running.config, config, request.defer)
    reloader = replace(
        reloader, ignored_reservations=request.ignore_reservations, reopen=request.reopen
    )
    if request.only_access:  # the running text lacks the sizes that `disk resize` has changed
        reloader, config = reloader.leaving_alone(reloader.disks.by_name, config)
    plan = await reloader.plan(config)
    obstacles = await DiskChanges(reloader.disks, config, request.reopen, force=force).obstacles()
    errors = [*obstacles.values()]
    if errors and revokes_access(reloader.running.config, config):  # that must never wait
        reloader, config = reloader.leaving_alone(obstacles, config)
        plan = await reloader.plan(config)
    elif errors and request.candidate:
        raise ControlError(errors[0])
    elif errors and not dry_run:
        raise _failed(file, errors[0])
    disk_changes = DiskChanges(reloader.disks, config, reloader.reopen, force=force)
    findings: list[Finding] = []
    if not plan.impossible:
        findings += await reloader.next_logins(config)
        findings += await _next_start(reloader, restarted, file)
    blocking = [one for one in findings if one.needs_force and request.offers_force and not force]
    if blocking and revokes_access(reloader.running.config, config):  # that must never wait
        blocking = []
    file_warnings, file_errors = await _unread_files(request, file, reloader.running.config, config)
    applied = not (dry_run or plan.impossible or blocking or (plan.harmful and not force))
    if applied:
        try:
            errors += await reloader.apply(config, force=force) + file_errors
        except HarmfulReload as error:
            plan, applied = error.plan, False
        except (PortalError, StateError, StorageError) as error:
            raise _failed(file, error) from error
    plan = replace(plan, changes=(*plan.changes, *reopenings(disk_changes, applied=applied)))
    override = OR_FORCE if request.offers_force else ""
    harmful = [] if force else [(key, text + override) for key, text in plan.harmful]
    reasons = [*map(_reason, harmful), *map(why_force, blocking)]
    harmful += [(one.key, why_force(one)) for one in blocking]
    clauses = file_warnings if applied else file_warnings + file_errors
    warnings = [f"{clause[0].upper()}{clause[1:]}." for clause in clauses]
    warnings += failure_warnings(disk_changes, applied=applied)
    for finding in findings:
        is_repeated = any(text in finding.text for text in (*errors, *clauses))
        if not (is_repeated or finding in blocking):
            warnings.append(finding.text)
    return _response(
        file,
        plan,
        problems=await _locate(plan.impossible, config, file),
        harmful=await _locate(harmful, config, file),
        reasons=reasons,
        warnings=warnings,
        errors=errors,
        applied=applied,
        logs=not dry_run,
    )


def _load(request: ReloadRequest, file: Path, running: Config) -> Config:
    """Return the config that is requested. Blocking. Raises ConfigError."""
    config = load_config(file, running=running)
    if request.only_access:
        text = with_access_of(running.source.text, config.source.text)
        return load_config(file, running=running, text=text)
    return config


def _failed(file: Path, reason: object) -> ControlError:
    """Log that a reload has failed, and return its error."""
    log_event(_log, logging.ERROR, "reload_failed", file=file, reason=reason)
    return ControlError(f"nothing has changed: {reason}")


async def _unread_files(
    request: ReloadRequest, file: Path, before: Config, after: Config
) -> tuple[list[str], list[str]]:
    """Return the warnings and the errors about files whose current content could not be read."""
    warnings, errors = reload_findings(before, after)
    stale = await run_in_thread(partial(stale_files, after, file))
    if request.reopen is None:  # the operator's own reload, and not a step of another action
        return warnings, errors + stale
    return warnings + stale, errors


async def _next_start(reloader: Reloader, config: Config, file: Path) -> list[Finding]:
    """Return what the server would newly fail to serve if it were restarted with `config`."""
    running = reloader.running
    own = [portal.endpoint for portal in running.portals]
    own += web_listeners(running.config.server).values()
    before = as_restarted(running.config)
    return await run_in_thread(lambda: next_start_findings(before, config, base_dir_of(file), own))


def why_force(finding: Finding) -> str:
    """Return a finding as a reason why a change requires `force`."""
    return finding.text.removesuffix(".") + OR_FORCE


def _as_sibling(candidate: Path, file: Path) -> Path:
    """Spell a draft's directory like that of the config, or all relative paths would differ."""
    with suppress(OSError):
        if os.path.samefile(candidate.parent, file.parent):
            return file.with_name(candidate.name)
    return candidate


def _require_same_file(wanted: str | None, file: Path) -> None:
    with suppress(OSError):  # a missing file is reported when it is loaded
        if wanted is not None and not os.path.samefile(wanted, file):
            raise ControlError(f"the server was started with {file}, not with {wanted}")


def _reason(harmful: Message) -> str:
    """Describe a harmful change without referring to the config file."""
    (table, name, *_), text = harmful
    return f'{"disk" if table == "disks" else "target"} "{name}" {text}'


async def _locate(messages: Sequence[Message], config: Config, file: Path) -> list[Problem]:
    """Add line numbers to the messages."""
    if not messages:
        return []
    return await run_in_thread(partial(warnings_of, config, file, lambda _: messages))


def _response(
    file: Path,
    plan: Plan | None = None,
    *,
    problems: Sequence[Problem] = (),
    harmful: Sequence[Problem] = (),
    reasons: Sequence[str] = (),
    warnings: Sequence[str] = (),
    errors: Sequence[str] = (),
    applied: bool = False,
    logs: bool,
) -> Json:
    changes = plan.changes if plan is not None else ()
    if logs:
        for problem in (*problems, *harmful):
            log_event(_log, logging.WARNING, "reload_refused", file=file, **asdict(problem))
        for error in errors:
            log_event(_log, logging.ERROR, "reload_unfinished", reason=error)
        for warning in warnings if applied else ():
            log_event(_log, logging.WARNING, "reload_warning", reason=warning)
        for change in changes if applied else ():
            log_event(
                _log,
                logging.INFO,
                "config_changed",
                what=f"{change.what} {change.action}",
                details="; ".join(map(str, change.details)) or None,
                sessions="; ".join(change.sessions) or None,
                summary=". ".join(change.description("was")),
            )
        if applied:
            log_event(_log, logging.INFO, "reloaded", file=file)
    return {
        "applied": applied,
        "changes": [change.report("was" if applied else "will be") for change in changes],
        "problems": [asdict(problem) for problem in problems],
        "harmful": [asdict(problem) for problem in harmful],
        "reasons": list(reasons),
        "warnings": list(warnings),
        "errors": list(errors),
    }
