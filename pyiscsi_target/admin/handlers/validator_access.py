"""The validator's requests: it announces its run and its connections, and may need access.

A target that allows only the addresses of other machines gets temporary rules. They exist only in
memory, until the validator or a reload removes them. They require a secret that only the validator
receives, so no other initiator gains access, even if it is killed.
"""

import logging
import secrets
from pathlib import Path

from ...config.model import ChapConfig, InitiatorRule
from ...config.values import Secret
from ...log import log_event
from ...server.access.acl import ConfiguredTargets
from ...server.running_config import RunningConfig
from ..control import ControlError, Json
from ..control.requests import AllowValidatorRequest, ValidationRequest

_USER = "validator"

_log = logging.getLogger(__name__)


async def announce_validation(running: RunningConfig, request: ValidationRequest) -> Json:
    """Record a connection of a validation, or else log its start or its result."""
    if request.peer is not None:
        running.validations.announce(request.peer)
    else:
        target, run, result = request.target, request.run, request.result
        log_event(_log, logging.INFO, "validation", target=target, run=run, result=result)
    return {}


async def allow_validator(running: RunningConfig, request: AllowValidatorRequest) -> Json:
    """Allow `names` from `host` on a `target`, and return their CHAP `user` and `secret`.

    They see the same LUNs as the target's first rule with an address.
    """
    config = running.config
    if not request.names:
        running.targets = ConfiguredTargets(config)
        return {}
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
    changed = target.model_copy(update={"initiators": (*rules, *target.initiators)})
    targets = {**config.targets, request.target: changed}
    running.targets = ConfiguredTargets(config.model_copy(update={"targets": targets}))
    return {"user": _USER, "secret": secret}
