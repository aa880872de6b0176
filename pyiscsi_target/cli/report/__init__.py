"""`pyiscsi-target report`: create a support bundle.

A bundle is needed when something is wrong, so each part is collected in its own thread. A part that
fails or hangs, such as a disk on an unresponsive network file system, does not affect the others.
"""

import asyncio
import json
import os
import sys
import time
import traceback
import zipfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import click
import tomlkit

from ...config.load import ConfigError, load_config
from ...storage.base import StorageError, StorageFault
from ...storage.file.new_file import new_file
from ...util.durability import sync_file
from ...util.errors import ErrorKind, ExpectedError
from ...util.threads import run_in_thread
from ..common.config_file import config_argument
from ..common.options import ImagePath
from ..common.output import echo
from ..common.results import add_result, json_result
from . import parts
from .secrets import Cleaner

PART_LIMIT_S = 20.0
_MAX_THREADS = 16

Part = Callable[[], object]


@click.command()
@config_argument
@click.option(
    "--output", type=ImagePath(), help="ZIP file to create.  [default: in the current directory]"
)
@json_result
def report(config: Path, output: Path | None) -> None:
    """Create a support bundle to attach to a bug report.

    It contains version and system information, CONFIG, the output of `check`, the server's status
    and recent events, the service's log, the reservations, and the results of image checks. It
    works even if the server is stopped or CONFIG is invalid.

    CHAP secrets, tokens and disk contents are excluded. Initiator names and addresses are included,
    so review the bundle before you share it.
    """
    path = output or Path(time.strftime("pyiscsi-target-report-%Y%m%d-%H%M%S.zip"))
    if os.path.lexists(path):
        message = f"{path}: already exists; delete it, or choose another name with --output"
        raise StorageError(StorageFault.INVALID, message).of_kind(ErrorKind.EXISTS)
    cleaner = Cleaner(config)
    shown = cleaner.config()
    calls: dict[str, Part] = {
        "system.json": parts.system,
        "check.txt": partial(parts.check, config),
        "log.txt": parts.journal,
    }
    images: dict[str, Part] = {}
    loaded = None
    with suppress(ConfigError):  # reported in check.txt
        loaded = load_config(config)
    if loaded is not None:
        cleaner.add_tokens(loaded.server.state_dir)
        calls |= {
            "status.json": partial(parts.status, loaded),
            "events.txt": partial(parts.events, loaded),
            "reservations.json": partial(parts.reservations, loaded),
            "file-systems.txt": partial(parts.file_systems, loaded, config),
        }
        images = {name: partial(parts.image, loaded, name, config) for name in loaded.disks}
    if sys.platform == "win32":
        from .windows import windows_parts

        calls |= windows_parts(config, loaded)
    found = {"config.toml": shown, **asyncio.run(_collect(calls))}
    found["images.json"] = asyncio.run(_collect(images))
    with new_file(path) as temporary, open(temporary, "wb") as stream:
        with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as file:
            for name, content in found.items():
                file.writestr(name, _text(name, cleaner.clean(content)))
        # No test can notice this flush, because `ZipFile` flushes too, without promising it.
        stream.flush()
        sync_file(stream.fileno(), whole=True)
    add_result(path=path, files=[*found])
    echo(f"Created {path} with {', '.join(found)}.")
    echo(
        "It contains no secrets, but does contain names and addresses. Review it before sharing it."
    )


async def _collect(calls: Mapping[str, Part]) -> dict[str, object]:
    """Run the calls concurrently, and return each one's result or error."""
    slots = asyncio.Semaphore(_MAX_THREADS)

    async def collect(call: Part) -> object:
        async with slots:
            try:
                async with asyncio.timeout(PART_LIMIT_S):
                    return await run_in_thread(call)
            except TimeoutError:
                return [f"timed out after {PART_LIMIT_S:g} s"]
            except ExpectedError as error:
                return error.lines
            except Exception as error:  # an incomplete bundle is better than none
                return "".join(traceback.format_exception(error)).splitlines()

    return dict(zip(calls, await asyncio.gather(*map(collect, calls.values())), strict=True))


def _text(name: str, content: object) -> str:
    if name.endswith(".toml") and isinstance(content, dict):
        return tomlkit.dumps(content)
    if name.endswith(".json"):
        return json.dumps(content, indent=2)
    assert isinstance(content, list)
    return "".join(f"{line}\n" for line in content)
