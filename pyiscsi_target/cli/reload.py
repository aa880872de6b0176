"""`pyiscsi-target reload`: apply config changes to the running server."""

import logging
import sys
from functools import partial
from pathlib import Path

import click

from ..admin.control import ControlError, NotRunning, ask_for_change
from ..admin.control.responses import ReloadResponse
from ..admin.hosting.grants.plan import awaits_grants, for_change, granted
from ..config.load import ConfigError, load_config
from .check import check_host
from .common.actions import print_changes
from .common.config_file import config_argument
from .common.output import echo, echo_json, inform, json_option

EXIT_REFUSED = 1


@click.command()
@config_argument
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show what would change and what would fail, without applying it.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Apply even if disks are in use, a connected host would lose its registration, or the"
    " server would not start again. Also reopen disks whose storage has failed.",
)
@json_option
def reload(config: Path, dry_run: bool, force: bool, as_json: bool) -> None:
    """Apply changes in CONFIG to the running server, and print them.

    The server applies all changes or none. Unaffected sessions are not interrupted. Initiators that
    are no longer allowed are asked to log out. Warnings report what will fail at the next login or
    the next start. On Windows, an administrator's reload also gives the service access to the
    directories and files that were added to CONFIG.

    Exit status: 0 if the config was applied, 1 if not, 2 if CONFIG has errors. With --dry-run, 1 if
    this machine cannot serve everything in CONFIG.
    """
    loaded = load_config(config)
    grants = for_change(config, loaded, loaded, partial(inform, logging.WARNING), named=None)
    with granted([] if dry_run else grants) as undo:
        answer = _ask(
            loaded.server.state_dir, config, dry_run=dry_run, force=force, offers_force=True
        )
        if not (answer.applied or dry_run):
            undo.close()
            grants = []
    if dry_run and awaits_grants(answer, grants):
        inform(logging.WARNING, "The server cannot preview the changes before it has access.")
        answer.problems = []
    if as_json:
        report = answer.report()
        if grants:
            report["grants"] = [grant.report() for grant in grants]
        echo_json(report)
    else:
        for grant in grants:
            echo(grant.sentence(planned=dry_run))
        if answer.changes or not (grants and dry_run):
            _print(answer, config, dry_run=dry_run)
    if answer.problems:
        raise ConfigError(config, answer.problems)
    if dry_run:
        check_host(loaded, config)
    if answer.errors or not (answer.applied or dry_run):
        sys.exit(EXIT_REFUSED)


def _ask(state_dir: Path, config: Path, **options: bool) -> ReloadResponse:
    try:
        response = ask_for_change(state_dir, "reload", config=str(config.absolute()), **options)
    except NotRunning as error:
        advice = (
            "if you have changed state_dir, stop the server and move its state there before you"
            " restart it, or the disks get new WWNs"
        )
        raise ControlError(f"{error}; {advice}") from error
    return ReloadResponse.model_validate(response)


def _print(answer: ReloadResponse, config: Path, *, dry_run: bool) -> None:
    print_changes(answer.changes, planned=not answer.applied)
    for problem in answer.harmful:
        echo(problem.describe(config), err=True)
    for line in (*answer.warnings, *answer.errors):
        echo(line, err=True)
    if not answer.changes and not answer.problems:
        # After an error, do not claim that nothing has changed, because the server may have missed
        # a change to a file.
        if not answer.errors:
            echo("nothing has changed")
    elif answer.applied:
        echo("applied")
    elif not dry_run:
        echo("not applied: the server is still using the previous config", err=True)
