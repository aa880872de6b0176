"""Runs a validation against one of the server's own targets, with temporary access if necessary."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from ....backup.offline_lock import holding, is_locked
from ....client import Credentials
from ....server.validations import LOCK_FILE
from ....util.errors import UsageError
from ....validate import Options, Report
from ...control import ControlError, ask
from .own_target import TargetAccess, source_address_for
from .validation_events import announced


@contextmanager
def only_validation(state_dir: Path) -> Iterator[None]:
    """Hold the validation lock during the block. Raises ControlError if another run holds it.

    Two runs would use the same initiator ports, and remove each other's rules.
    """
    if is_locked(state_dir / LOCK_FILE):
        raise ControlError("another validation is running; wait until it has finished")
    with holding(state_dir / LOCK_FILE):
        yield


def validate_with(
    access: TargetAccess, state_dir: Path, options: Options, run: Callable[[Options], Report]
) -> Report:
    """Announce a validation to the server, call `run`, and add `access.caveats` to its report.

    `run` receives `options` with the CHAP secret for discovery.

    If `access.needs_rule` is set, call this inside `only_validation`. Raises ExpectedError.
    """
    options = replace(options, discovery_credentials=access.discovery_credentials)
    with announced(state_dir, access.url.target) as finish:
        report = _with_rule(access, state_dir, options, run) if access.needs_rule else run(options)
        report = replace(report, caveats=access.caveats)
        finish(report.headline)
    return report


def _with_rule(
    access: TargetAccess, state_dir: Path, options: Options, run: Callable[[Options], Report]
) -> Report:
    request = partial(ask, state_dir, "allow_validator", target=access.url.target)
    granted = request(host=source_address_for(access.url.portal), names=[*access.names])
    was_lost = False
    try:
        if granted.get("lacks_secrets"):
            raise UsageError(
                f"target {access.url.target} denies every login, because the server could not read"
                " its CHAP secret; restore the secret file and reload, or set a new secret"
            )
        one_time_secret = Credentials(granted["user"], granted["secret"].encode())
        report = run(replace(options, credentials=one_time_secret))
    finally:
        # Remove the temporary rule. If that fails, the rule is useless without its one-time secret.
        with suppress(ControlError):
            was_lost = request().get("was_lost", False)
    if was_lost:
        return replace(report, config_changed=True, refused="")
    return report
