"""The process that runs one backup job for the server. `jobs.process` describes its pipes."""

import json
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

from ....backup.destination import LOCK
from ....backup.offline_lock import is_locked
from ....config.model import Config
from ....util.errors import ExpectedError
from ....util.permissions import make_private_directory
from ...control import ControlError
from ...jobs.backup_report import known_destinations
from ...jobs.destination import check_destination, missing_backup_folder
from ...jobs.process import Run, RunProgress, RunResult, encode
from ...monitoring.last_backups import running_lock
from ..context import ActionContext
from .backup import BackUp
from .backups import VerifyBackups

_POLL_S = 1.0
_PROGRESS_S = 0.5


def run_job(run: Run, context: ActionContext) -> RunResult:
    """Back up, apply the retention, and verify if that is due. Blocking. Raises ExpectedError."""
    config, destination = context.load(), Path(run.destination)
    if os.path.realpath(config.server.state_dir) != os.path.realpath(run.state_dir):
        raise ControlError(
            f"{context.file}: state_dir has changed since the server started; restart the server"
            " or revert the change"
        )
    _wait_for_other_backups(config, destination)
    # The backup has the same checks, but this one knows the remedy for a service or a container.
    checked = check_destination(config, str(context.file), destination)
    if checked["problem"] is not None:
        raise ControlError(checked["problem"])
    if (parent := missing_backup_folder(config, destination)) is not None:
        make_private_directory(parent, exist_ok=True)
    image_format = run.format or checked["format"]
    backup = BackUp.model_construct(folder=run.destination, keep=run.keep, format=image_format)
    outcome = backup.run(context)
    result = RunResult(errors=[*outcome.errors], output=[*outcome.lines])
    if run.verify:
        damage = VerifyBackups.model_construct(folder=run.destination).run(context).errors
        result.errors += damage
        result.output += [] if damage else [f"Verified {destination}: all backups are intact."]
        result.verified = True
    return result


def _wait_for_other_backups(config: Config, destination: Path) -> None:
    """Wait for backups that were started by hand, because the server serves one at a time."""
    locks = [running_lock(config.server.state_dir, str(one)) for one in known_destinations(config)]
    while any(map(is_locked, [*locks, destination / LOCK])):
        time.sleep(_POLL_S)


@contextmanager
def _progress(step: str) -> Iterator[Callable[[int, int], None]]:
    next_s = 0.0

    def report(done_bytes: int, total_bytes: int) -> None:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + _PROGRESS_S
            _send(
                RunProgress(
                    progress={"step": step, "done_bytes": done_bytes, "total_bytes": total_bytes}
                )
            )

    report(0, 0)
    yield report


def _send(message: RunProgress | RunResult) -> None:
    sys.stdout.buffer.write(encode(message))
    sys.stdout.buffer.flush()


def _exit_with_server() -> None:
    while os.read(sys.stdin.fileno(), 4096):  # reading `sys.stdin` would block its close at exit
        pass
    os._exit(1)


def main() -> None:
    """Run the job that the standard input describes, unless that input is closed first."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd sends it to all processes
    logging.getLogger().addHandler(logging.NullHandler())  # events would repeat the result
    if not (line := sys.stdin.buffer.readline()):
        return
    run = Run.model_validate(json.loads(line))
    Thread(target=_exit_with_server, daemon=True).start()
    warnings: list[str] = []

    def inform(level: int, text: str) -> None:
        if level >= logging.WARNING:
            warnings.append(text)

    try:
        result = run_job(
            run, ActionContext(Path(run.config_file), inform=inform, progress=_progress)
        )
    except ExpectedError as error:
        result = RunResult(errors=["; ".join(error.lines)])
    except Exception as error:
        traceback.print_exc()
        result = RunResult(errors=[f"internal error: {error!r}; see the server's log"])
    result.output[:0] = warnings
    _send(result)


if __name__ == "__main__":
    main()
