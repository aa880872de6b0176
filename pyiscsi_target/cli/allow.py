"""`pyiscsi-target allow`: admit an initiator, or list those that were refused."""

import shlex
from pathlib import Path

import click

from ..admin.actions.access import Admit
from ..admin.actions.configs import require_target
from ..admin.actions.context import ActionContext
from ..admin.control import ControlError, Json, ask
from ..config.load import load_config
from ..config.model import Config
from ..iscsi.constants import LoginStatus
from ..server.access.acl import ConfiguredTargets
from ..util.printable import one_line
from .actions import dry_run_option, make, run_action
from .config_file import config_argument
from .output import json_option, local_time, print_table, say, say_json, tell


@click.command()
@config_argument
@click.argument("initiator", required=False)
@click.option("--last", is_flag=True, help="Admit the initiator that was refused last. Asks first.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation of --last.")
@click.option("--target", help="Name of the target. Default: the only target.")
@dry_run_option
@json_option
def allow(
    config: Path,
    initiator: str | None,
    last: bool,
    yes: bool,
    target: str | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Admit INITIATOR (its iSCSI name) to a target of CONFIG.

    Without INITIATOR, list the initiators that the running server has refused, newest last. This
    includes those that asked for targets and found none.

    INITIATOR is added to the config, and the running server applies that at once.
    """
    if initiator is not None and last:
        raise click.UsageError("INITIATOR and --last cannot be used together")
    loaded = load_config(config)
    if initiator is None and not last:
        _print_refused(_refused_logins(loaded), config, as_json=as_json)
        return
    if last:
        refusal = _last_stranger(loaded, config)
        initiator = refusal["initiator"]
        if refusal["target"] in loaded.targets:
            target = target or refusal["target"]
    assert initiator is not None
    chosen = require_target(loaded, config, target)
    admit = make(Admit, {"initiator": initiator, "target": chosen})
    site = ActionContext(config, dry_run=dry_run, tell=tell)
    if last:
        admit = admit.from_page(site)  # a stranger has chosen this name, too
        if not (yes or dry_run):
            question = f"{_describe(refusal)}\nAdmit it to {chosen}?"
            click.confirm(question, abort=True, err=True)
    run_action(admit, site)


def _refused_logins(config: Config) -> list[Json]:
    """The refusals of the running server, with `admitted`: whether the config admits them now."""
    targets = ConfiguredTargets(config)
    refusals: list[Json] = ask(config.server.state_dir, "refused_logins")["refused_logins"]
    for refusal in refusals:
        visible = targets.visible_targets(refusal["initiator"], refusal["address"])
        wanted = refusal["target"]
        refusal["admitted"] = wanted in visible if wanted in config.targets else bool(visible)
    return refusals


def _last_stranger(config: Config, path: Path) -> Json:
    refusals = _refused_logins(config)
    for refusal in reversed(refusals):
        if not refusal["admitted"]:
            return refusal
    if not refusals:
        raise ControlError("no initiator was refused, or all of them have logged in since")
    refusal = refusals[-1]
    needed = ConfiguredTargets(config).authentication(
        refusal["target"], refusal["initiator"], refusal["address"]
    )
    is_password = refusal["status"] == LoginStatus.AUTHENTICATION_FAILURE.name.lower()
    chap = needed.chap[-1] if is_password and needed and needed.chap else None
    hint = f"; give it the user {chap.user} and the secret in {chap.secret.path}" if chap else ""
    raise ControlError(f"{_describe(refusal)}; {path} admits it already{hint}")


def _describe(refusal: Json) -> str:
    return one_line(
        f"{refusal['initiator']} at {refusal['address']} was refused at"
        f" {local_time(refusal['time'])}: {refusal['reason']}"
    )


def _print_refused(refusals: list[Json], config: Path, *, as_json: bool) -> None:
    if as_json:
        say_json(refusals)
        return
    rows = [
        (
            refusal["initiator"],
            refusal["address"],
            local_time(refusal["time"]),
            refusal["target"],
            refusal["reason"],
            "yes" if refusal["admitted"] else "no",
        )
        for refusal in refusals
    ]
    if not rows:
        say("no initiator was refused, or all of them have logged in since")
        return
    titles = ("Initiator", "Address", "Refused at", "Target", "Reason", "Admitted now")
    print_table(titles, rows)
    if not all(refusal["admitted"] for refusal in refusals):
        say(f"To admit one: pyiscsi-target allow {shlex.quote(str(config))} INITIATOR")
