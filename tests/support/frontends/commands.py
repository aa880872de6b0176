"""Run `pyiscsi-target` in a thread, so that a server in the test's event loop can respond."""

import asyncio
import json
from typing import Any

from click.testing import CliRunner, Result

from pyiscsi_target.cli import main


async def command(*words: object, stdin: str | bytes | None = None) -> Result:
    """Run a command."""
    return await asyncio.to_thread(CliRunner().invoke, main, list(map(str, words)), stdin)


async def succeeds(*words: object, stdin: str | bytes | None = None) -> Result:
    """Run a command that must succeed."""
    result = await command(*words, stdin=stdin)
    assert result.exit_code == 0, (result.output, result.exception)
    return result


async def fails(*words: object, status: int, stdin: str | bytes | None = None) -> str:
    """Run a command that must exit with `status`, and return its error message."""
    result = await command(*words, stdin=stdin)
    assert result.exit_code == status, result.output
    return result.stderr


async def listed(group: str, config: object) -> dict[str, Any]:
    """Return the entries of `GROUP list --json`, by name."""
    result = await succeeds(group, "list", config, "--json")
    return {one["name"]: one for one in json.loads(result.stdout)[f"{group}s"]}
