"""The validator's requests: it announces its run and its connections, and may need access.

A target that allows only the addresses of other machines gets temporary rules. They exist only in
memory, until the validator removes them. A reload removes them if the validator has died, or if the
reload changes what the target serves. They require a secret that only the validator receives, so no
other initiator gains access, even if the validator is killed.
"""

import logging
import secrets
from functools import partial
from pathlib import Path

from ...backup.offline_lock import is_locked
from ...config.model import ChapConfig, InitiatorRule, TargetConfig
from ...config.values import Secret
from ...log import log_event
from ...server.running_config import RunningConfig, ValidatorAccess
from ...server.validations import LOCK_FILE
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.requests import AllowValidatorRequest, ValidationRequest

_USER = "validator"

_log = logging.getLogger(__name__)


async def announce_validation(running: RunningConfig, request: ValidationRequest) -> Json:
    """Record one of the validator's connections, or log the start or the result of its run."""
    if request.peer is not None:
        running.validations.announce(request.peer)
    else:
        target, run, result = request.target, request.run, request.result
        log_event(_log, logging.INFO, "validation", target=target, run=run, result=result)
    return {}


async def allow_validator(running: RunningConfig, request: AllowValidatorRequest) -> Json:
    """Allow `names` from `host` on a `target`, and return their CHAP `user` and `secret`.

    These initiators see the same LUNs as the target's first rule with an address. `lacks_secrets`
    reports that no real node could log in. Without `names`, end the access, and return whether it
    `was_lost`.
    """
    config = running.config
    if not request.names:
        was_lost = running.validator_access is None
        running.set_validator_access(None)
        return {"was_lost": was_lost}
    target = config.targets.get(request.target)
    model = target and next((rule for rule in target.initiators if rule.address), None)
    if target is None or model is None:
        raise ControlError(f"target {request.target} has no rule with an address; reload first")
    secret = secrets.token_hex(8)
    chap = ChapConfig.model_construct(user=_USER, secret=Secret(secret.encode(), Path()))
    settings = {"chap": (chap,), "luns": model.luns}
    rules = [
        InitiatorRule.model_validate({"name": name, "address": request.host}).model_copy(
            update=settings
        )
        for name in request.names
    ]
    running.set_validator_access(ValidatorAccess(request.target, rules))
    return {"user": _USER, "secret": secret, "lacks_secrets": _lacks_secrets(target)}


def _lacks_secrets(target: TargetConfig) -> bool:
    for rule in target.initiators:
        chaps = rule.chap or target.chap
        if not chaps or any(chap.secret.is_available for chap in chaps):
            return False
    return True


async def end_abandoned_access(running: RunningConfig) -> None:
    """Remove the rules of a validator that was killed, and so no longer holds its lock."""
    access = running.validator_access
    if access is None:
        return
    is_alive = await run_in_thread(partial(is_locked, running.config.server.state_dir / LOCK_FILE))
    if not is_alive and running.validator_access is access:
        running.set_validator_access(None)
