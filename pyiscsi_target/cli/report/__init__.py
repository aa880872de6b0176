"""`pyiscsi-target report`: one archive with what somebody needs who looks for a fault.

A report is made when something is wrong. So each part is collected in a thread of its own: one that
fails or hangs, such as a disk on a dead network file system, costs the others nothing.
"""

import asyncio
import json
import time
import traceback
import zipfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import click
import tomlkit

from ...config.load import ConfigError, load_config
from ...storage.file.new_file import new_file
from ...util.errors import ExpectedError
from ...util.threads import run_in_thread
from ..config_file import config_argument
from ..options import ImagePath
from ..output import say
from . import parts
from .secrets import Cleaner

PART_LIMIT_S = 20.0
_AT_ONCE = 16  # images that are opened; more threads would help nobody

Part = Callable[[], object]


@click.command()
@config_argument
@click.option("--output", type=ImagePath(), help="The archive.  [default: a new file here]")
def report(config: Path, output: Path | None) -> None:
    """Write one archive with what a report of a fault needs.

    It contains the versions, the system, CONFIG, what `check` says, the status and the last events
    of the server, reservations, and whether the images are sound. The server may be stopped, and
    CONFIG may have mistakes.

    Passwords and tokens are left out, and so is the content of the disks. Names and addresses of
    hosts are in it: look into it before you publish it.
    """
    cleaner = Cleaner(config)
    shown = cleaner.config()
    calls: dict[str, Part] = {
        "system.json": parts.system,
        "check.txt": partial(parts.check, config),
        "log.txt": parts.journal,
    }
    images: dict[str, Part] = {}
    try:
        loaded = load_config(config)
    except ConfigError:  # check.txt says why
        pass
    else:
        cleaner.add_tokens(loaded.server.state_dir)
        calls |= {
            "status.json": partial(parts.status, loaded),
            "events.txt": partial(parts.events, loaded),
            "reservations.json": partial(parts.reservations, loaded),
            "file-systems.txt": partial(parts.file_systems, loaded, config),
        }
        images = {name: partial(parts.image, loaded, name, config) for name in loaded.disks}
    found = {"config.toml": shown, **asyncio.run(_collect(calls))}
    found["images.json"] = asyncio.run(_collect(images))
    path = output or Path(time.strftime("pyiscsi-target-report-%Y%m%d-%H%M%S.zip"))
    with new_file(path) as temporary, zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as file:
        for name, content in found.items():
            file.writestr(name, _text(name, cleaner.clean(content)))
    say(f"{path}: has {', '.join(found)}")
    say("Passwords are left out, but not the names and addresses of hosts: look before you publish")


async def _collect(calls: Mapping[str, Part]) -> dict[str, object]:
    """What the calls return, or why they failed."""
    gate = asyncio.Semaphore(_AT_ONCE)

    async def collect(call: Part) -> object:
        async with gate:
            try:
                async with asyncio.timeout(PART_LIMIT_S):
                    return await run_in_thread(call)
            except TimeoutError:
                return [f"no answer within {PART_LIMIT_S:g} s"]
            except ExpectedError as error:
                return error.lines
            except Exception as error:  # a report with a gap is better than none
                return "".join(traceback.format_exception(error)).splitlines()

    return dict(zip(calls, await asyncio.gather(*map(collect, calls.values())), strict=True))


def _text(name: str, content: object) -> str:
    if name.endswith(".toml") and isinstance(content, dict):
        return tomlkit.dumps(content)
    if name.endswith(".json"):
        return json.dumps(content, indent=2)
    assert isinstance(content, list)
    return "".join(f"{line}\n" for line in content)
