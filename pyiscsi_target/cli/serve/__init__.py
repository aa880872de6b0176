"""`pyiscsi-target serve`: run the server until it is told to stop."""

import asyncio
import contextlib
import gc
import logging
import os
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

import click

from ... import log
from ...admin.config_detection import is_config
from ...admin.connect_commands import connect_lines
from ...admin.overview import Overview
from ...admin.systemd import notify_ready
from ...admin.web_process import WebProcess
from ...app import Application, StartError
from ...config.fields import WEB_PORT
from ...config.load import load_config, warnings_of
from ...config.model import Config
from ...config.pipe import folder_of, is_pipe
from ...config.values import Endpoint, parse_endpoint
from ...server.limits.descriptors import raise_limit
from ...util.event_loop import PollingEventLoop
from ...util.os_errors import reason
from ..options import DISK_SIZE, WEB, allow_option, portal_option
from ..output import print_table, say, say_json
from .create_missing import create_missing_images
from .images import Options, config_for
from .ready_file import ready_file

EXIT_START = 1
WEB_RETRY_S = 1.0
_IN_OVERVIEW = ("listening", "ready", "web")  # a person need not read these events too

_log = logging.getLogger(__name__)


@click.command()
@click.argument(
    "paths",
    metavar="CONFIG|IMAGE...",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path),
)
@click.option("--size", "size_bytes", type=DISK_SIZE, help="Create missing images with this size.")
@allow_option(default="the private networks of this host")
@portal_option
@click.option(
    "--web",
    type=WEB,
    metavar="HOST:PORT|off",
    help="Address of the web page, or `off` for none.  [default: 127.0.0.1:9860]",
)
@click.option(
    "--log-format",
    type=click.Choice(["kv", "json"]),
    default="kv",
    show_default=True,
    help="Format of the log on stderr: key=value lines, or JSON lines.",
)
@click.option(
    "--ready-file",
    "ready",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the portals, the URLs of all LUNs and the address of the web page to this file"
    " (JSON) when the server is ready, and remove it when the server stops.",
)
@click.option("--allow-faults", is_flag=True, help="Let the web page make disks slow or failing.")
@click.option(
    "--create-missing",
    is_flag=True,
    help="Create missing images also for disks that were served before. They are empty then.",
)
@click.option("--require-disks", is_flag=True, help="Do not start if a disk cannot be served.")
def serve(
    paths: tuple[Path, ...],
    size_bytes: int | None,
    allow: tuple[str, ...],
    portals: tuple[str, ...],
    web: str | None,
    log_format: log.LogFormat,
    ready: Path | None,
    allow_faults: bool,
    create_missing: bool,
    require_disks: bool,
) -> None:
    """Serve disk images, or the targets of a config file, until SIGTERM or Ctrl-C.

    Images are served as LUN 0, 1 and so on. Their config is written beside the first image, and
    used again the next time. --size, --allow, --portal and --web are for images only.

    When it stops, the server asks initiators to log out, waits for them (at most drain_timeout_s),
    flushes all disks and exits. A second signal ends the wait; data is flushed all the same.

    SIGHUP reloads the config. From a terminal it stops the server.

    Exit status: 0 after a normal stop, 1 if the server cannot start, 2 if the config or the command
    line has errors.
    """
    for_person = log_format == "kv" and sys.stdout.isatty() and sys.stderr.isatty()
    log.configure(log_format, without=_IN_OVERVIEW if for_person else ())
    if ready is not None:
        with contextlib.suppress(OSError):  # then it cannot be written either, which is reported
            ready.unlink()  # a killed server has left it
    config = _config(paths, Options(size_bytes, allow, portals, web))
    loaded = load_config(config)
    for warning in warnings_of(loaded, config):
        log.log_event(_log, logging.WARNING, "config_warning", file=config, **asdict(warning))
    _warn_of_closed_targets(loaded)
    if create_missing:
        create_missing_images(loaded, folder_of(config))
    raise_limit()
    with contextlib.ExitStack() as logged, asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        logged.enter_context(log.written_in_thread())
        logged.enter_context(log.python_logged())
        more = allow_faults, require_disks, logged.close
        serving = _serve(loaded, config.absolute(), ready, log_format, *more)
        sys.exit(runner.run(serving))


def _config(paths: Sequence[Path], options: Options) -> Path:
    if not any(map(is_config, paths)):
        return config_for(paths, options)
    if len(paths) > 1:
        raise click.UsageError("a config is served alone, without other files")
    if options != Options():
        raise click.UsageError(
            f"--size, --allow, --portal and --web are for images; change {paths[0]}"
        )
    return paths[0]


async def _serve(
    config: Config,
    file: Path,
    ready: Path | None,
    log_format: log.LogFormat,
    allow_faults: bool,
    require_disks: bool,
    end_log: Callable[[], None],
) -> int:
    app = Application(config, folder_of(file), file)
    app.handle_signals()
    try:
        await app.start()
    except StartError as error:
        log.log_event(_log, logging.ERROR, "start_failed", error=str(error))
        return EXIT_START
    if require_disks and (missing := app.disks_not_ready()):
        reasons = "; ".join(f"disk {name}: {why}" for name, why in missing.items())
        log.log_event(_log, logging.ERROR, "start_failed", error=reasons)
        await app.drain()
        return EXIT_START
    web = await _start_web(config, file, log_format, allow_faults)
    if web is not None:
        app.status.web, app.status.allows_faults = web.url, allow_faults
    gc.collect()
    gc.freeze()  # a collection that looks at all of these objects would stop all disks for 50 ms
    notify_ready()
    # A closed pipe or a full disk must not stop the server; rich turns the first into SystemExit.
    with contextlib.suppress(OSError, SystemExit):
        if log_format == "json":
            say_json(app.status.report(), indent=None)
        else:
            _print_overview(config, file, app.overview(), app.status.web)
    try:
        with ready_file(ready, app.overview(), app.status.web):
            begins_anew = await app.run_until_stopped()
            if begins_anew and not is_pipe(file):
                if web is not None:
                    web.stop()
                _start_again(end_log)
    except OSError as error:
        message = f"--ready-file {ready}: {error.strerror}"
        log.log_event(_log, logging.ERROR, "start_failed", error=message)
        return EXIT_START
    finally:
        if web is not None:
            web.stop()
        await app.drain()
    return 0


def _start_again(end_log: Callable[[], None]) -> NoReturn:
    """Begin anew in this process. Nothing of the old server can answer a host after this.

    Its disks need not be closed: the cluster refuses what it still writes.
    """
    end_log()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


async def _start_web(
    config: Config, file: Path, log_format: log.LogFormat, allow_faults: bool
) -> WebProcess | None:
    """Start the web page. If that fails, disks are served all the same."""
    endpoint, metrics = config.server.web, config.server.metrics
    if endpoint is None and metrics is None:
        return None
    if (
        metrics is not None
        and metrics.port == WEB_PORT
        and ip_address(metrics.host).is_unspecified
        and "web" not in config.server.model_fields_set
    ):  # the metrics have the default port on all addresses, so the page needs another
        endpoint = Endpoint("127.0.0.1", 0)
    start = partial(
        WebProcess,
        endpoint,
        config.server.state_dir,
        metrics=metrics,
        allows_faults=allow_faults,
        log_format=log_format,
        config=None if is_pipe(file) else file,
    )
    try:
        try:
            web = start()
        except OSError:  # the page of a server that was killed needs a moment to end
            await asyncio.sleep(WEB_RETRY_S)
            web = start()
    except OSError as error:  # about the address, or about the file of the token
        hint = "choose another one: `web` in the config, or `web = false`"
        log.log_event(
            _log,
            logging.WARNING,
            "no_web",
            address=", ".join(dict.fromkeys(str(it) for it in (endpoint, metrics) if it)),
            file=error.filename,
            reason=reason(error),
            hint=None if error.filename else hint,
        )
        return None
    web.start()
    if web.url is not None:
        log.log_event(_log, logging.INFO, "web", url=web.url)
    if web.metrics_url is not None:
        address = urlsplit(web.metrics_url).netloc
        log.log_event(_log, logging.INFO, "metrics", address=address, url=web.metrics_url)
    return web


def _warn_of_closed_targets(config: Config) -> None:
    """The event that alerts may look for. `config_warning` has the line of the file."""
    for name, target in config.targets.items():
        if not target.initiators:
            hint = 'add initiators = ["iqn..."] to the target'
            log.log_event(_log, logging.WARNING, "target_admits_nobody", target=name, hint=hint)


def _print_overview(config: Config, file: Path, overview: Overview, web: str | None) -> None:
    """Print what is served, and the commands that a person needs next."""
    rows = [
        (row.name, row.luns or "none", row.admitted, row.terms or "-") for row in overview.targets
    ]
    print_table(("Target", "LUNs", "Initiators", "Login"), rows)
    portals_text = ", ".join(overview.portals)
    say(f"Portals: {portals_text}")
    if not sys.stdout.isatty():
        say(f"portals: {portals_text}")  # scripts may look for it
    if web is not None:
        say(f"Web page: {web}")
    say("")
    if len(config.targets) == 1:  # with more, nobody looks for their commands here
        ((name, target),) = config.targets.items()
        portals = config.server.advertise or [*map(parse_endpoint, overview.portals)]
        is_pair = bool(config.gateways)
        for line in connect_lines(name, target, portals, has_two_gateways=is_pair):
            say(line)
    say("# On this host, in another terminal: who is connected, and who was refused")
    for command in ("status", "allow"):
        say(shlex.join(["pyiscsi-target", command, str(file)]))
