"""Where actions happen: a config, and the server that runs with it, if there is one."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ...config.edit import ConfigEdit, edit_config
from ...config.load import load_config
from ...config.model import Config
from ...server.reload.plan import DiskUse, make_plan
from ..control import ControlError, Json, NotRunning, ask
from ..offline import change_disks
from .secret_files import remove_unused

Tell = Callable[[int, str], None]
"""Gets what a person should know, with its level of the module `logging`."""
Progress = Callable[[str], AbstractContextManager[Callable[[int, int], None]]]
"""Shows how much of something long is done, by its name. Gets (done, total)."""


@dataclass(frozen=True, slots=True)
class Password:
    """With which `user` hosts log in, and the `file` with the secret."""

    user: str
    file: Path


@dataclass(frozen=True, slots=True)
class Outcome:
    """What an action has done, or in a dry run, what it would do.

    `lines`: what has changed. `errors`: what did not work afterwards. `password`: a new one.
    `config`: what the config says then, if it changes.

    The others are for dry runs. `changes`: as `reload --dry-run` prints them, with the sessions
    that notice each. `harmful`: why the operator must insist on it. `based_on`: differs if
    something has changed that the others do not show.
    """

    lines: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()
    password: Password | None = None
    config: Config | None = field(default=None, compare=False)  # has secrets
    changes: tuple[Json, ...] = ()
    harmful: tuple[str, ...] = ()
    based_on: str = ""


def change(
    action: str, what: str, details: Sequence[str] = (), sessions: Sequence[str] = ()
) -> Json:
    """A row of `changes`."""
    return {"action": action, "what": what, "details": [*details], "sessions": [*sessions]}


@dataclass(frozen=True, slots=True)
class ActionContext:
    """The config `file`, and its server.

    `dry_run`: nothing changes. `tell`: gets warnings, and in a dry run, what else to know.
    `page_of`: the `state_dir` of the server whose page asks. It must be running. `parent_folders`:
    more folders in which images may have parents. `progress`: shows how far a long action is.
    """

    file: Path
    page_of: Path | None = None
    parent_folders: tuple[Path, ...] = ()
    dry_run: bool = False
    tell: Tell = lambda level, text: None
    progress: Progress = lambda name: nullcontext(lambda done, total: None)

    def load(self) -> Config:
        """The config. Raises ExpectedError."""
        config = self._checked(load_config(self.file))
        folders = {"parent_folders": (*self.parent_folders, *config.server.parent_folders)}
        return config.model_copy(update={"server": config.server.model_copy(update=folders)})

    def _checked(self, config: Config) -> Config:
        if self.page_of not in (None, config.server.state_dir.absolute()):
            raise ControlError(
                f"{self.file}: has another state_dir than the running server; restart the server,"
                " or undo that"
            )
        return config

    def explain(self, text: str) -> None:
        """Tell this in a dry run only."""
        if self.dry_run:
            self.tell(logging.INFO, text)

    @contextmanager
    def edit(self) -> Iterator[ConfigEdit]:
        """Change the config in a block, which ends with `apply`. Raises ExpectedError."""
        with edit_config(self.file) as edit:
            self._checked(edit.config)
            yield edit

    def apply(self, edit: ConfigEdit, done: str, *, force: bool = False) -> Outcome:
        """Write the changes of the config, and let the running server apply them.

        With `force`, it also removes disks that hosts use. Raises ConfigError, or ControlError if
        the server refuses. Then the file is as before.
        """
        if self.dry_run:
            return self._plan(edit, force=force)
        config = edit.write()
        errors = self.reload(config, force=force)
        server = "no server is running with" if errors is None else "the running server uses"
        lines = [f"{self.file}: {done}; {server} this config"]
        lines += [f"{one}: removed" for one in remove_unused(self.file, edit.config, config)]
        return Outcome(tuple(lines), tuple(errors or ()), config=config)

    def reload(self, config: Config, *, force: bool = False) -> list[str] | None:
        """Let the running server apply the config. Returns its `errors`. None: none is running."""
        try:
            answer = self._ask_to_reload(config, force=force)
        except NotRunning:
            return None
        except ControlError as error:
            message = f"{self.file}: not changed, because the server did not apply it: {error}"
            raise ControlError(message) from error
        if not answer["applied"]:
            raise self._not_changed([*answer["problems"], *answer["harmful"]])
        errors: list[str] = answer["errors"]
        return errors

    def _plan(self, edit: ConfigEdit, *, force: bool) -> Outcome:
        """What the running server would change, or one that starts with the changed config."""
        draft, config = edit.draft()
        try:
            answer = self._ask_to_reload(
                edit.config, force=force, dry_run=True, candidate=str(draft.absolute())
            )
        except NotRunning:
            if self.page_of is not None:
                raise
            unused = dict.fromkeys(edit.config.disks, DiskUse(None))
            plan = make_plan(edit.config, config, unused, ())
            return Outcome(config=config, changes=tuple(map(asdict, plan.changes)))
        if answer["problems"]:
            raise self._not_changed(answer["problems"])
        harmful = tuple(map(_describe, answer["harmful"]))
        return Outcome(config=config, changes=tuple(answer["changes"]), harmful=harmful)

    def _ask_to_reload(self, config: Config, **options: object) -> Json:
        return ask(config.server.state_dir, "reload", config=str(self.file.absolute()), **options)

    def _not_changed(self, problems: Sequence[Json]) -> ControlError:
        return ControlError(f"{self.file}: not changed: {'; '.join(map(_describe, problems))}")

    def ask(
        self, config: Config, request: str, *, opens: Sequence[str] = (), **arguments: object
    ) -> Json:
        """Let the running server change disks, or do it here if none runs: see `change_disks`."""
        needs_server = self.page_of is not None
        return change_disks(
            config, self.file, request, opens=opens, needs_server=needs_server, **arguments
        )


def _describe(problem: Json) -> str:
    return f"{problem['key']}: {problem['message']}"
