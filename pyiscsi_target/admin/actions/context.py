"""The environment of an action: a config file and its server, which may or may not be running."""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ...config.editing.access_edits import AccessKey, changed_access, changes_only_access
from ...config.editing.edit import ConfigEdit, edit_config
from ...config.load import Problem, config_from_text, load_config
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...config.tables.authentication import CHAP_KEYS
from ...server.reload.change import Change, Detail, Subject
from ...server.reload.plan import DiskUse, make_plan, revokes_access, snapshot_job_changes
from ...util.errors import ErrorKind
from ..control import ControlError, Json, NotRunning, ask_for_change
from ..control.applied_config import running_config
from ..control.dispatcher import NOTICE_DELAY_S
from ..control.messages import without_override
from ..control.responses import ReloadResponse
from ..control.schema import SessionReport
from ..handlers.offline import MAX_WAIT_S, change_disks
from ..handlers.reload import why_force
from ..hosting.grants.grantable import resolved
from ..hosting.grants.plan import Grant, Needs, awaits_grants, for_change, granted
from ..hosting.next_start import next_start_findings
from .access_warnings import access_warnings, unreached_server_warnings
from .inventory import current_status
from .locks import Lock, holding_locks
from .pending_force import EditedKey, why_not_forced
from .result_lines import NextStep, Routine
from .secret_files import release_unused

Inform = Callable[[int, str], None]
"""Receives a `logging` level and a message for the user."""
Progress = Callable[[str], AbstractContextManager[Callable[[int, int], None]]]
"""Opens a progress display with a title. The display is called with (done, total)."""
_NO_PATHS: Needs = {}


@dataclass(frozen=True, slots=True)
class Password:
    """A CHAP user name and the file that contains its secret."""

    user: str
    file: Path


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of an action, or its preview in a dry run."""

    lines: tuple[str, ...] = ()
    """What was changed."""
    errors: tuple[str, ...] = ()
    """What failed after the change was applied."""
    password: Password | None = None
    """New CHAP credentials."""
    config: Config | None = field(default=None, compare=False)
    """The changed config. It contains secrets."""
    served: Config | None = field(default=None, compare=False)
    """The changed config without the edits that remain pending."""
    changes: tuple[Json, ...] = ()
    """Dry run: the planned changes and the affected sessions, as in `reload --dry-run`."""
    harmful: tuple[str, ...] = ()
    """Dry run: the reasons why the action requires --force."""
    based_on: str = ""
    """Dry run: a fingerprint of state that the preview depends on but does not show."""
    result: Json = field(default_factory=dict, compare=False)
    """Facts for scripts, such as the LUN of a new disk. `--json` prints them."""

    @property
    def reasons(self) -> list[str]:
        """`harmful` without the options that override it, for a dialog that has a check box."""
        return [without_override(text) for text in self.harmful]

    def with_result(self, **facts: object) -> "Outcome":
        """Return a copy with these facts added to `result`."""
        return replace(self, result={**self.result, **facts})

    def with_grants(self, grants: Sequence[Grant], *, planned: bool = False) -> "Outcome":
        """Return a copy that also reports the access that the Windows service is given, if any."""
        if not grants:
            return self
        lines = (*self.lines, *(grant.sentence(planned=planned) for grant in grants))
        return replace(self, lines=lines).with_result(grants=[grant.report() for grant in grants])


def change(
    action: str,
    subject: Subject | str,
    details: Sequence[Detail] = (),
    sessions: Sequence[str] = (),
) -> Json:
    """Return an entry for `Outcome.changes`."""
    return Change(action, subject, tuple(details), tuple(sessions)).report()


class EditResult(NamedTuple):
    """What the server makes of an edit."""

    response: ReloadResponse | None  # None if no server is running
    served: Config  # see `Outcome`
    access_warnings: list[str]

    @property
    def errors(self) -> list[str] | None:
        return None if self.response is None else self.response.errors

    def with_access_warnings(self, warnings: Iterable[str]) -> list[str]:
        """Add them to the warnings about the next start, which can repeat a hidden entry."""
        return [*dict.fromkeys((*self.access_warnings, *warnings))]


@dataclass(frozen=True, slots=True)
class ActionContext:
    """Gives an action access to a config file and its server."""

    file: Path
    web_state_dir: Path | None = None
    """The `state_dir` of a server that must be running, or None to work without one."""
    parent_folders: tuple[Path, ...] = ()
    """Additional directories that may contain parent images."""
    dry_run: bool = False
    inform: Inform = lambda level, text: None
    """Receives warnings and, in a dry run, explanations."""
    progress: Progress = lambda name: nullcontext(lambda done, total: None)
    from_web_ui: bool = False
    """Whether the user fills in a form, cannot wait for long, and has restricted rights."""
    has_locks: bool = False
    """Whether the running action holds its locks, so that one that it calls must not take them."""
    ignored_reservations: tuple[str, ...] = ()
    """The disks that a reload may remove although they are reserved."""
    deferred_keys: tuple[str, ...] = ()
    """The keys in [server] that a reload may leave for the next restart."""
    reopened_disks: tuple[str, ...] | None = ()
    """The disks that a reload may reopen although their config is the same, or None for all."""
    access_keys: tuple[AccessKey, ...] = ()
    """The access settings that the command names, even if the file already has their values."""
    known_sessions: Sequence[SessionReport] | None = None
    """The result of `sessions`, if the action has already needed it."""

    def sessions(self, config: Config) -> Sequence[SessionReport]:
        """Return the sessions of the server, if it is running. Raises ControlError."""
        if self.known_sessions is not None:
            return self.known_sessions
        status = current_status(config)
        return status["sessions"] if status else ()

    def naming(self, *keys: AccessKey) -> "ActionContext":
        """Return a copy with these `access_keys`."""
        return replace(self, access_keys=keys)

    @property
    def needs_server(self) -> bool:
        """Whether the action must fail, rather than work offline, if no server is running."""
        return self.web_state_dir is not None

    def wording(self, *, cli: str, web: str) -> str:
        """Return the part of a message that refers to an option, or to the field of a form."""
        return web if self.from_web_ui else cli

    def load(self) -> Config:
        """Load the config. Raises ExpectedError."""
        config = self._checked(load_config(self.file))
        folders = {"parent_folders": (*self.parent_folders, *config.server.parent_folders)}
        return config.model_copy(update={"server": config.server.model_copy(update=folders)})

    def _checked(self, config: Config) -> Config:
        if self.web_state_dir not in (None, config.server.state_dir.absolute()):
            raise ControlError(
                f"{self.file}: state_dir has changed since the server started; restart the server"
                " or revert the change"
            )
        return config

    def explain(self, text: str) -> None:
        """Add an explanation to the preview. Does nothing in a real run."""
        if self.dry_run:
            self.inform(logging.INFO, text)

    @contextmanager
    def holding(self, config: Config, locks: Iterable[Lock]) -> Iterator[None]:
        """Wait for the locks, and hold them during the block. A dry run needs none.

        Raises ControlError if the web UI would have to wait for long.
        """
        began_s, announced = time.monotonic(), set[Lock]()

        def on_busy(lock: Lock) -> None:
            waited_s, why = time.monotonic() - began_s, f"another command is using {lock.subject}"
            if self.from_web_ui and waited_s > MAX_WAIT_S:
                raise ControlError(f"{why}; try again when it is done")
            if waited_s > NOTICE_DELAY_S and lock not in announced:
                announced.add(lock)
                self.inform(logging.WARNING, f"Waiting, because {why}.")

        with holding_locks(config.server.state_dir, () if self.dry_run else locks, on_busy):
            yield

    @contextmanager
    def edit(self) -> Iterator[ConfigEdit]:
        """Lock the config for editing. End the block with `apply`. Raises ExpectedError."""
        with edit_config(self.file) as edit:
            self._checked(edit.config)
            yield edit

    def apply(
        self,
        edit: ConfigEdit,
        result: str,
        *,
        force: bool | None = None,
        delete_secrets: bool = False,
        named: Needs | None = _NO_PATHS,
        forced_keys: Collection[EditedKey] | None = (),
    ) -> Outcome:
        """Save the edited config and reload the server, or preview this in a dry run.

        `result` is the sentence that reports success. `force` permits removing disks that are in
        use, and is None if the action has no such option. `delete_secrets` deletes generated secret
        files that are no longer needed. A service is given access only to the paths that the user
        has `named`; see `for_change`. `force` extends to a pending edit only if it is one of the
        `forced_keys`, which the command sets too, or if those are None.

        Raises ConfigError, or ControlError if the server rejects the change. In both cases the file
        is left unchanged.
        """
        if force and forced_keys is not None:
            force = self._may_force(edit, forced_keys)
        if self.dry_run:
            return self._preview(edit, named, force=force)
        config = edit.write()
        grants = self.grants_for(edit.config, config, named)
        with granted(grants):
            edited = self.apply_to_server(edit.config, config, force)
            errors, served = edited.errors, edited.served
            if errors is None and (harmful := self._check_next_start(edit.config, edited, force)):
                message = f"{self.file}: not changed: {'; '.join(harmful)}"
                raise ControlError(message).of_kind(ErrorKind.IN_USE)
        server = "no server is running" if errors is None else "the server has applied the change"
        saved: str = Routine(f"Saved {self.file}; {server}.")
        if errors is not None and self.deferred_keys:
            keys = ", ".join(self.deferred_keys)
            saved = NextStep(f"Saved {self.file}; a change of {keys} takes effect after a restart.")
        lines = [result, *effects_on_jobs(edit.config, config), saved]
        lines += release_unused(self.file, edit.config, config, served, delete=delete_secrets)
        outcome = Outcome(tuple(lines), tuple(errors or ()), config=config, served=served)
        return outcome.with_grants(grants)

    def _may_force(self, edit: ConfigEdit, forced_keys: Collection[EditedKey]) -> bool:
        """Raise ControlError if `force` would also apply to a pending edit.

        Returns False instead for a new secret, which needs no force and must not wait.
        """
        saved = edit.config
        running = running_config(self.file, saved.server.state_dir, saved)
        if running is saved:
            return True
        objections = self._request_reload(saved, force=False, dry_run=True).harmful
        if not objections:
            return True
        edited = edit.draft()[1]
        error = why_not_forced(
            self.file, objections, running=running, saved=saved, edited=edited, named=forced_keys
        )
        if error is None:
            return True
        keys = [*self.access_keys, *changed_access(saved, edited)]
        if any(key.key in CHAP_KEYS for key in keys) and self._is_revocation(saved, edited, keys):
            return False
        raise error

    def grants_for(self, saved: Config, new: Config, named: Needs | None) -> list[Grant]:
        """Return the access that an installed service needs for `new`. See `for_change`."""
        warn = partial(self.inform, logging.WARNING)
        return for_change(self.file, saved, new, warn, named=named, may_grant=not self.from_web_ui)

    def will_grant(self, path: Path, saved: Config, new: Config, named: Needs) -> bool:
        """Return whether `grants_for` includes a path or an entry of it, without any warnings."""
        quiet = replace(self, inform=lambda level, text: None)
        grants = quiet.grants_for(saved, new, named)
        return any(resolved(path) in (one.path, one.path.parent) for one in grants)

    def reload(self, config: Config, *, force: bool | None = None) -> list[str] | None:
        """Reload the running server and return its errors, or None if no server is running.

        A dry run only checks that the server would accept the config.
        """
        return self.apply_to_server(config, config, force).errors

    def apply_to_server(
        self, before: Config, after: Config, force: bool | None = None
    ) -> EditResult:
        """Like `reload`, for a file that the action has edited. Only a server causes warnings."""
        try:
            edited = self._request_edit(before, after, force, dry_run=self.dry_run)
        except ControlError as error:
            message = f"{self.file}: not changed, because the server could not apply it: {error}"
            raise ControlError(message) from error
        response = edited.response
        if response is None:
            return edited
        problems = [*response.problems, *response.harmful]
        if not response.applied and (problems or not self.dry_run):
            kind = ErrorKind.INVALID if response.problems else ErrorKind.IN_USE
            raise self._rejected(problems).of_kind(kind)
        self._warn(edited.with_access_warnings(response.warnings))
        return edited

    def _check_next_start(
        self, before: Config, edited: EditResult, force: bool | None
    ) -> list[str]:
        """Warn of what the next start would not serve, in place of a server that is not running.

        Returns the reasons why the change requires `force`.
        """
        after = edited.served
        findings = next_start_findings(before, after, base_dir_of(self.file))
        is_blocked = force is False and not revokes_access(before, after)
        blocking = [one for one in findings if one.needs_force and is_blocked]
        self._warn(edited.with_access_warnings(one.text for one in findings if one not in blocking))
        return [*map(why_force, blocking)]

    def _warn(self, warnings: Iterable[str]) -> None:
        for text in warnings:
            self.inform(logging.WARNING, text)

    def _preview(self, edit: ConfigEdit, named: Needs | None, *, force: bool | None) -> Outcome:
        """Ask the running server what the edit would change, or compare the two configs."""
        draft, config = edit.draft()
        grants = self.grants_for(edit.config, config, named)
        edited = self._request_edit(
            edit.config, config, force, dry_run=True, candidate=str(draft.absolute())
        )
        response, served = edited.response, edited.served
        if response is None or awaits_grants(response, grants):
            unused = dict.fromkeys(edit.config.disks, DiskUse(None))
            changes = [one.report() for one in make_plan(edit.config, config, unused, ()).changes]
            outcome = Outcome(config=config, served=served, changes=tuple(changes))
            if response is None:
                reasons = self._check_next_start(edit.config, edited, force)
                outcome = replace(outcome, harmful=tuple(reasons))
            return outcome.with_grants(grants, planned=True)
        if response.problems:
            raise self._rejected(response.problems)
        for text in edited.with_access_warnings(response.warnings):
            if not any(str(grant.path) in text for grant in grants):  # it has no access yet
                self.inform(logging.WARNING, text)
        harmful = tuple(response.reasons or map(_describe, response.harmful))
        outcome = Outcome(
            config=config, served=served, changes=tuple(response.changes), harmful=harmful
        )
        return outcome.with_grants(grants, planned=True)

    def _request_edit(
        self, before: Config, after: Config, force: bool | None, **options: object
    ) -> EditResult:
        """Request a reload. If earlier edits of the file prevent a revocation, leave them out."""
        request = partial(self._request_reload, before, force, **options)
        keys = [*dict.fromkeys((*self.access_keys, *changed_access(before, after)))]
        sessions = self.sessions(before) if any(key.entry for key in keys) else ()
        running = before
        if self._is_revocation(before, after, keys):
            running = running_config(self.file, before.server.state_dir, before)
        try:
            response = request() if running is before else self._revoke(request, keys)
        except NotRunning:
            if self.needs_server and "candidate" in options:
                raise
            response = None
        if response is not None and response.text is not None:
            before = running
            after = config_from_text(self.file, response.text)
            # Which entries have been removed can differ from the file.
            keys += (key for key in changed_access(before, after) if key.key is None)
        warnings = [*access_warnings(self, before, after, keys, sessions)]
        if response is None and keys:
            warnings += unreached_server_warnings(after, base_dir_of(self.file))
        return EditResult(response, after, warnings)

    def _is_revocation(self, before: Config, after: Config, keys: Sequence[AccessKey]) -> bool:
        """Return whether the edit only changes access, and must not wait for pending edits."""
        # A LUN map could be half of a pending edit, and a dry run does not write a new secret.
        if not keys or any(key.key == "luns" for key in keys):
            return False
        revokes = any(key.key == "chap" for key in keys) or revokes_access(before, after)
        return revokes and changes_only_access(before, after)

    def _revoke(
        self, request: Callable[..., ReloadResponse], keys: Sequence[AccessKey]
    ) -> ReloadResponse:
        """Apply the whole file, or else only `keys`. Raises ControlError."""
        try:
            # The server would leave out a disk that it cannot reopen, and apply all other edits.
            if errors := request(dry_run=True).errors:
                raise ControlError(errors[0])
            response = request()
        except NotRunning:
            raise
        except ControlError as error:
            obstacle = str(error)
        else:
            obstacle = "; ".join(map(_describe, (*response.problems, *response.harmful)))
            if not obstacle:
                return response
        try:
            response = request(access_keys=keys)
        except ControlError as error:
            raise ControlError(
                f"{error}. Access is unchanged, and the pending edits of {self.file} are refused"
                f" ({obstacle}). Undo those edits, and try again"
            ) from error
        warning = f"Other edits of {self.file} were refused, and are still pending ({obstacle})."
        response.warnings.append(warning)
        return response

    def _request_reload(
        self, config: Config, force: bool | None, **options: object
    ) -> ReloadResponse:
        file = str(self.file.absolute())
        options |= {"force": bool(force), "offers_force": force is not None}
        if self.reopened_disks is not None:
            options["reopen"] = [*self.reopened_disks]
        if self.ignored_reservations:  # older servers reject the argument
            options["ignore_reservations"] = [*self.ignored_reservations]
        if self.deferred_keys:
            options["defer"] = [*self.deferred_keys]
        response = ask_for_change(
            config.server.state_dir, "reload", config=file, max_wait_s=MAX_WAIT_S, **options
        )
        return ReloadResponse.model_validate(response)

    def _rejected(self, problems: Sequence[Problem]) -> ControlError:
        error = ControlError(f"{self.file}: not changed: {'; '.join(map(_describe, problems))}")
        for problem in problems:
            error.about(problem.key, problem.message)
        return error

    def ask(
        self, config: Config, request: str, *, opens: Sequence[str] = (), **arguments: object
    ) -> Json:
        """Send a disk request to the server, or handle it in this process. See `change_disks`."""
        return change_disks(
            config, self.file, request, opens=opens, needs_server=self.needs_server, **arguments
        )


def effects_on_jobs(before: Config, after: Config) -> list[str]:
    """Return a result line for each snapshot job that a change of disks or targets has affected."""
    if (before.disks, before.targets) == (after.disks, after.targets):
        return []
    return [f"{'. '.join(one.description('was'))}." for one in snapshot_job_changes(before, after)]


def _describe(problem: Problem) -> str:
    return ": ".join(filter(None, (problem.key, problem.message)))
