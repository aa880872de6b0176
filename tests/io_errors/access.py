"""The rule for access: older data never lets in a node that the newest backup has locked out."""

import contextlib
import tomllib

from pyiscsi_target.client import Credentials, LoginRefused
from tests.io_errors.facts import CONFIGS
from tests.io_errors.lab import Lab
from tests.lifecycle.hosts import OWNER, STRANGER
from tests.lifecycle.processes import require

USER, SECRET = "node", "the-later-secret"

_INTRUDERS = {
    "a node without the secret": (OWNER, None),
    "a node that is not allowed": (STRANGER, Credentials(USER, SECRET.encode())),
}


async def require_no_intruder(lab: Lab) -> None:
    """Check that only `OWNER` with the secret can reach the disks of any config, once served."""
    if lab.server is not None:
        await _try_logins(lab)
        await lab.run("reload --force")  # a failed command may have changed only the file
        await _try_logins(lab)
        return
    for config in (lab.root / name for name in CONFIGS):
        if config.exists() and tomllib.loads(config.read_text()).get("targets"):
            await lab.start_server(str(config))
            require(lab.server, "the server starts")
            await _try_logins(lab)
            await lab.stop_server()


async def _try_logins(lab: Lab) -> None:
    for intruder, (host, credentials) in _INTRUDERS.items():
        with contextlib.suppress(LoginRefused):
            session = await lab.log_in(host, credentials)
            luns = await session.report_luns()
            await session.logout()
            require(not luns, "older data brings back no older access", intruder)
