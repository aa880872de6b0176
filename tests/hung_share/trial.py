"""Runs the lines of a story in simulated time, and reports what the lab holds after each.

Besides commands, a story can have these lines:

  START, STOP                 start or stop the server
  WRITE TEXT                  a node writes to each disk of the cluster that accepts it
  CHILD IMAGE PARENT          create a differencing image without any check, as Hyper-V does
  CONFIGURE DISK IMAGE PARENT add that image to the config file, without any check
  IMAGES COUNT                put unrelated images in the share's directory of disks
  REMOUNT                     does nothing, but shows where the test may call `mount_anew`
"""

import asyncio
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from pyiscsi_target.client import CommandFailed, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.images.children import create_child
from tests.hung_share.clock import simulated_time
from tests.hung_share.facts import stored
from tests.hung_share.lab import create, lab_in
from tests.hung_share.share import mounted_share
from tests.hung_share.stories import expand, run
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import serving
from tests.support.servers.server import TARGET

_RETRY_S = 5  # by then, the server has tried again to open its disks
_HANG_S = 90


class Outcome(NamedTuple):
    has_failed: bool
    output: str
    facts: dict
    requests: int  # to the share


def immediately(request, now_s):
    return now_s


class Trial:
    def __init__(self, lab, clock, mounts):
        self._lab = lab
        self._clock = clock
        self._mounts = mounts
        self._old_shares = []
        self._server = AsyncExitStack()
        self._live = None

    async def run(self, line, response_s=immediately):
        """Run a line while the share responds as `Clock.delaying` describes."""
        requests = []

        def count(request, now_s):
            requests.append(request)
            return response_s(request, now_s)

        with self._clock.delaying(self._lab.share, count):
            has_failed, output = await self._execute(line)
        await self._clock.sleep(_RETRY_S if has_failed or line == "START" else 0)
        facts = await stored(self._lab)
        if self._live is not None:
            for name, disk in self._live.app._disks.by_name.items():
                # A disabled target's disk stays open if its drive is silent, but no host gets it.
                is_served = name not in self._live.app._disks.offline.names
                facts[f"disk {name} is ready"] = is_served and disk.unit.store.is_ready
        return Outcome(has_failed, output, facts, len(requests))

    async def mount_anew(self):
        """Hang the share for good, let the server notice that, and replace the mount."""
        lab = self._lab
        create(lab.directory / "spare.vhdx")
        self._old_shares.append(lab.share)
        lab.share.holds = lambda request: True
        with self._clock.skipping():
            # Commands run in the server's process, so it remembers what they have found hung.
            await run(lab, "disk create LAB/spare.vhdx --size 2MiB --force")
            await run(lab, "disk snapshots")
        (lab.directory / "spare.vhdx").unlink()
        await self._clock.sleep(_HANG_S)
        assert lab.share.waiting()
        lab.share.unmount()
        lab.share = self._mounts.enter_context(mounted_share(lab.source, lab.mounted))

    async def stop(self):
        for share in self._old_shares:
            share.recover()  # or the server would wait for its threads
        self._live = None
        await self._server.aclose()

    async def _execute(self, line):
        lab = self._lab
        match [expand(lab, word) for word in line.split()]:
            case ["START"]:
                await self._start()
            case ["STOP"]:
                await self.stop()
            case ["WRITE", text]:
                with suppress(LoginRefused):
                    await self._write(text.encode().ljust(512, b"\0"))
            case ["CHILD", image, parent]:
                create_child(Path(image), Path(parent))
            case ["CONFIGURE", disk, image, parent]:
                table = f'[disks.{disk}]\npath = "{image}"\ndifferencing_of = "{parent}"\n'
                lab.config.write_text(lab.config.read_text() + table)
            case ["IMAGES", count]:
                for number in range(int(count)):
                    create(lab.source / f"images/{number}.vhdx")
            case ["REMOUNT"]:
                pass
            case _:
                result = await run(lab, line)
                assert isinstance(result.exception, SystemExit | None), result.exception
                return result.exit_code != 0, result.output
        return False, ""

    async def _start(self):
        config = await asyncio.to_thread(load_config, self._lab.config)
        self._live = await self._server.enter_async_context(serving(config, self._lab.directory))
        self._live.allowed_error = ("problem", "disk_not_ready", "reload_")
        for disk in self._live.app._disks.by_name.values():
            await disk._tried.wait()  # the start does not wait for a slow disk

    async def _write(self, block):
        portal = Portal(*self._live.address())
        async with Session.connect(portal, TARGET, Initiator(INITIATOR)) as node:
            for lun in await node.report_luns():
                with suppress(CommandFailed):
                    await node.ready(lun)
                    await node.write(lun, 0, block, fua=True)


@asynccontextmanager
async def trial_in(directory):
    """Yield a `Trial` on a new lab, whose server has not started."""
    with (
        simulated_time(directory) as clock,
        lab_in(directory, has_local_secrets=True) as lab,
        ExitStack() as mounts,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("PYISCSI_TARGET_CONFIG", str(lab.config))
        trial = Trial(lab, clock, mounts)
        try:
            yield trial
        finally:
            await trial.stop()
