"""`pyiscsi-target reload`: apply config changes to the running server."""

import sys
from pathlib import Path

import click

from ..admin.control import ControlError, Json, NotRunning, ask_for_change
from ..config.load import ConfigError, Problem, load_config
from .actions import print_changes
from .check import check_host
from .config_file import config_argument
from .output import echo, echo_json, json_option

EXIT_REFUSED = 1


@click.command()
@config_argument
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show what would change and what would fail, without applying it.",
)
@click.option("--force", is_flag=True, help="Remove or replace disks even if they are in use.")
@json_option
def reload(config: Path, dry_run: bool, force: bool, as_json: bool) -> None:
    """Apply changes in CONFIG to the running server, and print them.

    The server applies all changes or none. Unaffected sessions are not interrupted. Initiators that
    are no longer allowed are asked to log out.

    Exit status: 0 if the config was applied, 1 if not, 2 if CONFIG has errors. With --dry-run, 1 if
    this machine cannot serve everything in CONFIG.
    """
    loaded = load_config(config)
    state_dir = loaded.server.state_dir
    try:
        answer = ask_for_change(
            state_dir, "reload", config=str(config.absolute()), dry_run=dry_run, force=force
        )
    except NotRunning as error:
        raise ControlError(f"{error}; if you have changed state_dir, restart the server") from error
    if as_json:
        echo_json(answer)
    else:
        _print(answer, config, dry_run=dry_run)
    if answer["problems"]:
        raise ConfigError(config, _problems(answer["problems"]))
    if dry_run:
        check_host(loaded, config)
    if answer["errors"] or not (answer["applied"] or dry_run):
        sys.exit(EXIT_REFUSED)


def _print(answer: Json, config: Path, *, dry_run: bool) -> None:
    print_changes(answer["changes"], planned=not answer["applied"])
    for problem in _problems(answer["harmful"]):
        echo(problem.describe(config), err=True)
    for error in answer["errors"]:
        echo(error, err=True)
    if not answer["changes"] and not answer["problems"]:
        echo("nothing has changed")
    elif answer["applied"]:
        echo("applied")
    elif not dry_run:
        echo("not applied: the server is still using the previous config", err=True)


def _problems(plain: list[Json]) -> list[Problem]:
    return [Problem(**problem) for problem in plain]
