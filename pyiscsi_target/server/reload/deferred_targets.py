"""Defers the targets whose Ceph disks have no readable state at startup.

The cluster or pool may be unreachable, the pool may have been deleted, or an image's state may be
stored elsewhere. The WWNs and reservations of those disks are then unknown, so logins to their
targets wait, as they would during a restart. All other targets are served in the meantime.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

from ...config.model import Config
from ...config.values import Endpoint
from ...disks.operation_locks import CONFIG, Busy
from ...iscsi.target.events import LoginHeld
from ...log import log_event
from ...state.pools import NoPool
from ...state.store import StateError
from ...storage.base import StorageError
from ...storage.images.in_ceph import name_in_ceph
from ...storage.schemes import without_filters
from ...util.tasks import STOP, periodically
from ..access.acl import ConfiguredTargets
from ..portal import Peer, PortalError
from .reloader import HarmfulReload, Reloader

RETRY_S = 2.0

_log = logging.getLogger(__name__)


async def serve_available(
    config: Config, serve: Callable[[Config], Awaitable[object]]
) -> str | None:
    """Serve as much of the config as possible. Returns why the rest is deferred, or None."""
    reason = None
    while True:
        try:
            await serve(config)
            return reason
        except NoPool as error:
            reason, config = str(error), without_pool(error.pool, config)


def without_pool(pool: tuple[str, ...] | None, config: Config) -> Config:
    """Return the config without the disks in a pool (see `NoPool`) and without their targets."""
    prefix = pool or ()
    images = {
        name: name_in_ceph(Path(without_filters(disk.path))) for name, disk in config.disks.items()
    }
    lost = {
        name
        for name, image in images.items()
        if image is not None and prefix == (image.pool, image.namespace, image.image)[: len(prefix)]
    }
    disks = {name: disk for name, disk in config.disks.items() if name not in lost}
    targets = {name: target for name, target in config.targets.items() if not target.disks & lost}
    return config.model_copy(update={"disks": disks, "targets": targets})


class DeferredTargets:
    """Retries until the whole config is served. `reason` is what currently prevents that."""

    def __init__(self, config: Config, reason: str, make_reloader: Callable[[], Reloader]) -> None:
        self.reason: str | None = reason
        self._config = config
        self._make_reloader = make_reloader
        self._running = make_reloader().running
        self._changed = asyncio.Event()  # set and replaced whenever more targets are served
        self._note_served()
        self._running.find_target = self._find_target
        log_event(
            _log,
            logging.ERROR,
            "waiting_for_ceph",
            reason=reason,
            disks=", ".join(sorted(config.disks.keys() - self._served.disks.keys())),
            hint="logins to their targets are on hold, and the server keeps retrying",
        )

    def _note_served(self) -> None:
        self._served = self._running.config
        # Discovery lists all configured targets, including the deferred ones.
        self._running.targets = ConfiguredTargets(self._config)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def _find_target(self, login: LoginHeld, peer: Peer) -> Endpoint | None:
        while self.reason is not None and login.target_name not in self._running.devices:
            await self._changed.wait()
        return None

    async def run(self) -> None:
        """Retry until the config is fully served, or a reload has replaced it."""
        await periodically(self._retry, RETRY_S)
        self._running.find_target = None
        self._changed.set()
        log_event(_log, logging.WARNING, "ceph_answers", disks=len(self._running.config.disks))

    async def _retry(self) -> object:
        reloader = self._make_reloader()
        async with reloader.disks.locks.hold(CONFIG, "opening the Ceph disks"):
            if self._running.config is self._served:
                await self._try(reloader)
            else:
                self.reason = None
        return STOP if self.reason is None else None

    async def _try(self, reloader: Reloader) -> None:
        async def apply(config: Config) -> None:
            if config.disks.keys() != self._served.disks.keys():
                # Open the disks first, because a reload alone would open either all or none.
                await reloader.disks.open_missing(config)
                await reloader.apply(config, force=True)

        try:
            self.reason = await serve_available(self._config, apply)
        except (StateError, StorageError, PortalError, HarmfulReload, Busy) as error:
            self.reason = str(error)
        if self._running.config is not self._served:
            self._note_served()
