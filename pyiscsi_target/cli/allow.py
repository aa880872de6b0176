"""`pyiscsi-target allow`: allow initiators, or list the denied logins."""

from pathlib import Path

import click

from ..admin.actions.configs import listed, require_target
from ..admin.actions.context import ActionContext
from ..admin.actions.inventory import source_of_denied
from ..admin.actions.targets.access import Allow, AllowExactName
from ..admin.control import ControlError, Json, ask
from ..admin.control.command_line import command_line
from ..config.iscsi_names import is_shared_default, normalise
from ..config.load import load_config
from ..config.model import Config
from ..iscsi.constants import LoginStatus
from ..iscsi.target.login import NO_TARGET
from ..server.access.acl import ConfiguredTargets
from ..server.access.denied_logins import entry_for, name_correction
from ..util import shell
from ..util.errors import UsageError
from ..util.printable import one_line
from .common import completion
from .common.actions import dry_run_option, make, run_action
from .common.config_file import config_argument
from .common.output import echo, echo_json, inform, json_option, local_time, print_table
from .common.results import result_as_json

_NONE_DENIED = "there are no recent denied logins"


@click.command()
@config_argument
@click.argument(
    "initiators", nargs=-1, metavar="[INITIATOR]...", shell_complete=completion.initiators
)
@click.option("--last", is_flag=True, help="Allow the most recently denied initiator.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation with --last.")
@click.option(
    "--target",
    shell_complete=completion.targets,
    help="Full or short name of the target. Optional if there is only one.",
)
@dry_run_option
@json_option
def allow(
    config: Path,
    initiators: tuple[str, ...],
    last: bool,
    yes: bool,
    target: str | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Allow each INITIATOR to connect to a target.

    INITIATOR is an iSCSI name, the short name of a known initiator, the DNS name of a Windows node,
    a pattern, an IP address or a network. Microsoft's forms IQN:NAME, IPAddress:ADDRESS,
    IPv6Address:ADDRESS and DNSName:HOST are accepted too. A DNS name is not looked up; it stands
    for the default IQN of that Windows computer. A running server applies the change immediately.

    Without INITIATOR, list the logins that the running server has denied, oldest first. This
    includes discovery sessions that found no target.
    """
    if initiators and last:
        raise click.UsageError("INITIATOR and --last cannot be used together")
    if not (initiators or last):
        _print_denied(_denied_logins(load_config(config)), config, as_json=as_json)
        return
    context = ActionContext(config, dry_run=dry_run, inform=inform)
    with result_as_json(as_json, config, dry_run=dry_run):
        if last:
            _allow_last(context, target, yes=yes)
        else:
            run_action(make(Allow, {"initiators": initiators, "target": target}), context)


def _allow_last(context: ActionContext, target: str | None, *, yes: bool) -> None:
    config = context.load()
    if target is not None:
        target = require_target(config, context.file, target)
    login = _last_not_allowed(config, context.file, target, yes=yes)
    # The initiator chose this name, so it may be a pattern, a list or the result of a typo.
    if correction := name_correction(login["initiator"]):
        raise UsageError(f"{_describe(login)}. Nothing was allowed. {correction}")
    if target is None and login["target"] in config.targets:
        target = login["target"]
    target = require_target(config, context.file, target)
    # Another host with the same name may be denied while the user reads the question.
    entry = entry_for(login["initiator"], login["address"], [config.targets[target]])
    action = make(AllowExactName, {"initiator": entry, "target": target})
    if not (yes or context.dry_run):
        click.confirm(f"{_describe(login)}\nAllow it on {target}?", abort=True, err=True)
    run_action(action, context)


def _denied_logins(config: Config) -> list[Json]:
    """Return the server's denied logins. `admitted` is true for those that are now allowed."""
    targets = ConfiguredTargets(config)
    logins: list[Json] = ask(config.server.state_dir, "refused_logins")["refused_logins"]
    for login in logins:
        allowing = targets.allowing_targets(login["initiator"], source_of_denied(login))
        wanted = normalise(login["target"])
        login["admitted"] = wanted in allowing if wanted in config.targets else bool(allowing)
    return logins


def _last_not_allowed(config: Config, path: Path, target: str | None, *, yes: bool) -> Json:
    """Return the newest denied login that still waits for access. Raises ControlError.

    A node that was denied at discovery, and is now allowed only on other targets, also counts as
    waiting for access to `target`.
    """
    logins = _denied_logins(config)
    if not logins:
        raise ControlError(_NONE_DENIED)
    elsewhere = _allowed_only_elsewhere(config, logins, target)
    reconsidered = [login for login in elsewhere if login["target"] == NO_TARGET]
    waiting = [login for login in logins if login in reconsidered or not login["admitted"]]
    newest = logins[-1]
    if not waiting and target is not None and newest in elsewhere:
        raise _name_required(f"{_describe(newest)}; it has not tried {target}", path, target)
    if not waiting:
        raise _already_allowed(config, path, newest)
    chosen = waiting[-1]
    rivals = waiting if reconsidered else []
    if newest in elsewhere and chosen["target"] not in (target, NO_TARGET):
        # Neither the chosen login nor the newest one has asked for this target, so --last could
        # mean either.
        rivals = [*waiting, newest]
    names = dict.fromkeys(one_line(login["initiator"]) for login in rivals)
    if yes and target is not None and len(names) > 1:
        why = f"nothing has changed, because --last could mean any of {listed(names)}"
        raise _name_required(why, path, target)
    return chosen


def _allowed_only_elsewhere(config: Config, logins: list[Json], target: str | None) -> list[Json]:
    """Return the denied logins that the config now allows, but not on `target`."""
    if target is None:
        return []
    targets = ConfiguredTargets(config)
    elsewhere = []
    for login in logins:
        allowing = targets.allowing_targets(login["initiator"], source_of_denied(login))
        if login["admitted"] and target not in allowing:
            elsewhere.append(login)
    return elsewhere


def _name_required(why: str, path: Path, target: str) -> ControlError:
    command = command_line("allow", str(path), "INITIATOR", "--target", target)
    return ControlError(f"{why}; to allow an initiator by name, run: {command}")


def _already_allowed(config: Config, path: Path, login: Json) -> ControlError:
    required = ConfiguredTargets(config).authentication(
        login["target"], login["initiator"], source_of_denied(login)
    )
    failed_chap = login["status"] == LoginStatus.AUTHENTICATION_FAILURE.name.lower()
    hint = ""
    if failed_chap and required is not None and required.chap:
        chap = required.chap[-1]
        hint = (
            f'; configure it with the CHAP user "{chap.user}" and the secret in {chap.secret.path}'
        )
    return ControlError(f"{_describe(login)}; {path} already allows it{hint}")


def _describe(login: Json) -> str:
    return one_line(
        f"{login['initiator']} at {login['address']} was denied access at"
        f" {local_time(login['time'])}: {login['reason']}"
    )


def _print_denied(logins: list[Json], config: Path, *, as_json: bool) -> None:
    if as_json:
        echo_json(logins)
        return
    if not logins:
        echo(f"{_NONE_DENIED.capitalize()}.")
        return
    rows = [
        (
            login["initiator"],
            login["address"],
            local_time(login["time"]),
            login["target"],
            login["reason"],
            "yes" if login["admitted"] else "no",
        )
        for login in logins
    ]
    print_table(("Initiator", "Address", "Denied at", "Target", "Reason", "Allowed now"), rows)
    waiting = {(login["initiator"], login["address"]) for login in logins if not login["admitted"]}
    corrections = {name: name_correction(name) for name, _ in sorted(waiting)}
    for name, correction in corrections.items():
        if correction is not None:
            echo(f"{name} cannot be allowed. {correction}")
    if None in corrections.values():
        echo(f"To allow one, run: {command_line('allow', str(config), 'INITIATOR')}")
    for name, address in sorted(waiting):
        if is_shared_default(name) and corrections[name] is None:
            entry = shell.quote(entry_for(name, address, ()))
            echo(f"Many machines share a name, so specify this initiator as {entry}.")
