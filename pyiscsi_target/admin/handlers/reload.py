"""The `reload` request: read the config file again and apply it.

A reload decides, applies and reports, in that order. Everything in its response is also logged,
because a reload triggered by a signal has no client.
"""

import logging
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from ...config.editing.access_edits import AccessKey, DependsOnPendingEdit, with_access_of
from ...config.load import ConfigError, Problem, load_config, warnings_of
from ...config.messages import Message
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...config.secret_uses import reload_findings
from ...disks.reload.change_plan import DiskPlan
from ...disks.reload.changes import find_obstacles
from ...log import log_event
from ...server.portal import PortalError
from ...server.reload.change import Change
from ...server.reload.failed_disks import failure_warnings, reopenings
from ...server.reload.plan import Finding, Plan, as_restarted, defer_restart, revokes_access
from ...server.reload.reloader import HarmfulReload, Reloader
from ...state.store import StateError
from ...storage.base import StorageError
from ...util.errors import ErrorKind
from ...util.files import is_same_file
from ...util.remedy import Remedy
from ...util.threads import run_in_thread
from ..control import OR_FORCE, ControlError
from ..control.requests import ReloadRequest
from ..control.responses import ReloadResponse
from ..hosting.container_files import stale_files
from ..hosting.next_start import next_start_findings
from ..hosting.web_process import web_listeners
from .validator_access import end_abandoned_access

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Decision:
    """What a reload will apply, and the obstacles and findings that may prevent it."""

    reloader: Reloader
    config: Config
    plan: Plan
    disk_plan: DiskPlan
    obstacles: list[str]  # why disks that have lost a file cannot be reopened
    blocking: list[Finding]  # the findings that prevent the reload unless it is forced
    advisory: list[Finding]
    file_warnings: list[str]  # about config or secret files that could not be read
    file_errors: list[str]


@dataclass(frozen=True, slots=True)
class _Result:
    applied: bool
    plan: Plan
    errors: list[str]


async def answer_reload(request: ReloadRequest, file: Path, reloader: Reloader) -> ReloadResponse:
    """Reload the config. Raises ControlError on failure, in which case nothing has changed."""
    source = await run_in_thread(partial(_source, request, file))
    try:
        loaded = await run_in_thread(partial(_load, request, source, reloader.running.config))
    except ConfigError as error:
        return _response(source, problems=error.problems, logs=not request.dry_run)
    await end_abandoned_access(reloader.running)
    decision = await _decide(request, source, reloader, loaded)
    result = await _apply(request, source, decision)
    response = await _report(request, source, decision, result)
    if request.access_keys:
        response.text = loaded.source.text
    return response


async def _decide(
    request: ReloadRequest, file: Path, server: Reloader, loaded: Config
) -> _Decision:
    """Decide what to apply, and change nothing. Raises ControlError if a disk would be lost."""
    running = server.running.config
    requested, wanted = _as_requested(request, server, loaded)
    await server.disks.probe(first=requested.reopen or ())
    if running.disks.keys() - wanted.disks.keys():  # a hung drive may have stalled the probe
        await server.disks.notice_lost_files()
    obstacles = await find_obstacles(requested.plan_disks(wanted, force=request.force))
    reasons = [*obstacles.values()]
    if revokes_access(running, wanted):
        # A reload that revokes access must not be blocked. It skips the disks that cannot be
        # reopened, and reports its findings only as warnings.
        reloader, config = requested.leaving_alone(obstacles, wanted)
        may_block = False
    elif reasons and request.candidate:
        raise ControlError(reasons[0])
    elif reasons and not request.dry_run:
        raise _failed(file, reasons[0])
    else:
        reloader, config = requested, wanted
        may_block = request.offers_force and not request.force
    if config.targets != running.targets and not request.force:
        await reloader.ping_remapped(config)
    plan = reloader.plan(config)
    disk_plan = reloader.plan_disks(config, force=request.force)
    if plan.discarded and request.candidate and not request.force:
        # A preview fails instead of asking for `force`, so that the web UI does not offer it.
        disk = plan.discarded[0]
        error = ControlError(f'disk "{disk}" {_why_kept(disk, request, file, offers_force=False)}')
        raise error.with_remedy(_rescue(disk, request, file)).of_kind(ErrorKind.IN_USE)
    findings: list[Finding] = []
    if not plan.impossible:
        findings += await reloader.next_logins(config)
        findings += await _next_start(reloader, loaded, file)
    blocking = [finding for finding in findings if finding.needs_force and may_block]
    advisory = [finding for finding in findings if finding not in blocking]
    unread = await _unread_files(request, file, running, config)
    return _Decision(reloader, config, plan, disk_plan, reasons, blocking, advisory, *unread)


def _as_requested(
    request: ReloadRequest, server: Reloader, loaded: Config
) -> tuple[Reloader, Config]:
    """Return the reloader and the config with the request's options applied."""
    config = defer_restart(server.running.config, loaded, request.defer)
    reloader = replace(
        server, ignored_reservations=request.ignore_reservations, reopen=request.reopen
    )
    # If only `access_keys` are applied, leave all disks unchanged. `config` is then built from the
    # running config's text, which lacks any sizes that `disk resize` has changed.
    if request.access_keys:
        return reloader.leaving_alone(server.disks.by_name, config)
    return reloader, config


async def _apply(request: ReloadRequest, file: Path, decision: _Decision) -> _Result:
    """Apply the config, unless something prevents that. Raises ControlError."""
    plan = decision.plan
    needs_force = decision.blocking or (plan.needs_force and not request.force)
    if request.dry_run or plan.impossible or needs_force:
        return _Result(False, plan, decision.obstacles)
    try:
        unfinished = await decision.reloader.apply(decision.config, force=request.force)
    except HarmfulReload as error:  # an initiator has logged in meanwhile
        return _Result(False, error.plan, decision.obstacles)
    except (PortalError, StateError, StorageError) as error:
        raise _failed(file, error) from error
    return _Result(True, plan, decision.obstacles + unfinished + decision.file_errors)


async def _report(
    request: ReloadRequest, file: Path, decision: _Decision, result: _Result
) -> ReloadResponse:
    plan, applied = result.plan, result.applied
    harmful = [] if request.force else _harms(request, file, plan)
    reasons = [*map(_reason, harmful)]
    for finding in decision.blocking:
        reason = finding.text.removesuffix(".") if plan.discarded else why_force(finding)
        reasons.append(reason)
        harmful.append((finding.key, reason))
    clauses = decision.file_warnings if applied else decision.file_warnings + decision.file_errors
    warnings = [f"{clause[0].upper()}{clause[1:]}." for clause in clauses]
    warnings += failure_warnings(decision.disk_plan, applied=applied)
    advisory = decision.advisory
    if applied:
        advisory = [replace(found, text=found.applied_text or found.text) for found in advisory]
    for finding in advisory:
        if not any(text in finding.text for text in (*result.errors, *clauses)):
            warnings.append(finding.text)
    return _response(
        file,
        [*plan.changes, *reopenings(decision.disk_plan, applied=applied)],
        problems=await _locate(plan.impossible, decision.config, file),
        harmful=await _locate(harmful, decision.config, file),
        reasons=reasons,
        warnings=warnings,
        requested={finding.text for finding in advisory if finding.is_requested},
        errors=result.errors,
        applied=applied,
        logs=not request.dry_run,
    )


def _harms(request: ReloadRequest, file: Path, plan: Plan) -> list[Message]:
    """Return the plan's reasons for requiring `force`, beginning with the only copies."""
    harms: list[Message] = []
    for disk in plan.discarded:
        why = _why_kept(disk, request, file, offers_force=request.offers_force)
        harms.append((("disks", disk), why))
    # A `force` that was meant for connected hosts would discard the only copies too.
    override = OR_FORCE if request.offers_force and not plan.discarded else ""
    return harms + [(key, text + override) for key, text in plan.harmful]


def _why_kept(disk: str, request: ReloadRequest, file: Path, *, offers_force: bool) -> str:
    """Return why a disk with an only copy is not removed, without the sentence's subject."""
    discard = " (--force discards it)" if offers_force else ""
    return (
        "would be removed, but a file of it was deleted or moved to another drive, and the server"
        f" has the only copy{discard}; to keep it, first run `{_rescue(disk, request, file)}`"
    )


def _rescue(disk: str, request: ReloadRequest, file: Path) -> Remedy:
    return Remedy("Rescue the disk", "rescue", {"disk": disk}, request.config or str(file))


def _load(request: ReloadRequest, file: Path, running: Config) -> Config:
    """Return the config that is requested. Blocking. Raises ConfigError, ControlError."""
    config = load_config(file, running=running)
    if not request.access_keys:
        return config
    try:
        text = with_access_of(running, config, [AccessKey(*key) for key in request.access_keys])
        return load_config(file, running=running, text=text)
    except DependsOnPendingEdit as error:
        raise ControlError(str(error)) from None
    except ConfigError as error:
        problem = error.problems[0]
        raise ControlError(f"without the pending edits, {problem.key} {problem.message}") from None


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
    # A file is stale if a container still sees its old content. That is an error for the `reload`
    # command, but only a warning if the reload is a step of another action.
    if request.reopen is None:
        return warnings, errors + stale
    return warnings + stale, errors


async def _next_start(reloader: Reloader, config: Config, file: Path) -> list[Finding]:
    """Return the new problems that the server would have if it were restarted with `config`."""
    running = reloader.running
    own = [portal.endpoint for portal in running.portals]
    own += web_listeners(running.config.server).values()
    before = as_restarted(running.config)
    return await run_in_thread(lambda: next_start_findings(before, config, base_dir_of(file), own))


def why_force(finding: Finding) -> str:
    """Return a finding as a reason why a change requires `force`."""
    return finding.text.removesuffix(".") + OR_FORCE


def _source(request: ReloadRequest, file: Path) -> Path:
    """Return the file to read: the server's config, or a draft. Blocking. Raises ControlError."""
    with suppress(OSError):  # a missing file is reported when it is loaded
        if request.config is not None and not is_same_file(request.config, file):
            raise ControlError(f"the server was started with {file}, not with {request.config}")
    if not (request.dry_run and request.candidate):
        return file
    candidate = Path(request.candidate)
    # Spell the draft's directory like the config's, so that relative paths resolve identically.
    with suppress(OSError):
        if is_same_file(candidate.parent, file.parent):
            return file.with_name(candidate.name)
    return candidate


def _reason(harmful: Message) -> str:
    """Describe a harmful change without referring to the config file."""
    (table, name, *_), text = harmful
    return f'{"disk" if table == "disks" else "target"} "{name}" {text}'


async def _locate(messages: Sequence[Message], config: Config, file: Path) -> list[Problem]:
    """Return the messages as problems, with the numbers of their lines in the config file."""
    if not messages:
        return []
    return await run_in_thread(partial(warnings_of, config, file, lambda _: messages))


def _response(
    file: Path,
    changes: Sequence[Change] = (),
    *,
    problems: Sequence[Problem] = (),
    harmful: Sequence[Problem] = (),
    reasons: Sequence[str] = (),
    warnings: Sequence[str] = (),
    requested: Container[str] = (),  # the warnings that only restate a change
    errors: Sequence[str] = (),
    applied: bool = False,
    logs: bool,
) -> ReloadResponse:
    if logs:
        for problem in (*problems, *harmful):
            log_event(_log, logging.WARNING, "reload_refused", file=file, **asdict(problem))
        for error in errors:
            log_event(_log, logging.ERROR, "reload_unfinished", reason=error)
    if logs and applied:
        for warning in warnings:
            log_event(
                _log,
                logging.WARNING,
                "reload_warning",
                reason=warning,
                is_requested=warning in requested or None,
            )
        for change in changes:
            log_event(
                _log,
                logging.INFO,
                "config_changed",
                what=f"{change.what} {change.action}",
                details="; ".join(map(str, change.details)) or None,
                sessions="; ".join(change.sessions) or None,
                summary=". ".join(change.description("was")),
            )
        log_event(_log, logging.INFO, "reloaded", file=file)
    return ReloadResponse(
        applied=applied,
        changes=[change.report("was" if applied else "will be") for change in changes],
        problems=list(problems),
        harmful=list(harmful),
        reasons=list(reasons),
        warnings=list(warnings),
        errors=list(errors),
    )
