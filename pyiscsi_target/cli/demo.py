"""`pyiscsi-target demo`: self-contained demonstrations."""

import asyncio
import sys
import tempfile
from collections.abc import Coroutine
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
from rich.console import Console

from ..admin.hosting.web_process import WebProcess, url_with_token
from ..app import StartError
from ..client import ClientError
from ..config.values import Endpoint
from ..demo.incidents import CLASSIC_SEED, SEED_MAXIMUM, plan
from ..demo.outcome import summary
from ..demo.scene import WINDOWS, Timing
from ..demo.server import DemoServer, demo_server
from ..demo.shared_log import DemoFailed
from ..demo.timeline import LiveTimeline, print_event
from ..demo.web_demo import WEB_TIMING, WebDemo
from ..util.event_loop import ReconnectingEventLoop
from .common.output import echo

EXIT_FAILED = 1
EXIT_INTERRUPTED = 130
WEB_PORT = 9860


class Interrupted(Exception):
    """The demo was stopped by Ctrl-C or SIGTERM."""


@click.group()
def demo() -> None:
    """Run a demonstration with a temporary server and simulated nodes."""


@demo.command(short_help="Simulate a failover between two cluster nodes.")
@click.option(
    "--plain", is_flag=True, help="Print one line per event (default if not on a terminal)."
)
@click.option(
    "--web", is_flag=True, help="Show the demo in the web UI, with buttons to inject faults."
)
@click.option(
    "--seed",
    type=click.IntRange(0, SEED_MAXIMUM),
    default=CLASSIC_SEED,
    help="Random seed that selects the failures. The same seed repeats the same scenario.",
)
@click.option(
    "--windows-timing",
    is_flag=True,
    help="Use Windows timing: 10 missed 1 s heartbeats, renewals every 3 s, and a 7 s challenge.",
)
def failover(plain: bool, web: bool, seed: int, windows_timing: bool) -> None:
    """Simulate a failover: two nodes share a quorum disk, and its owner loses power.

    The command starts a temporary server with a temporary disk. With --web, it runs until you press
    Ctrl-C.

    Exit status: 0 if the failover succeeded, 1 if it failed, 130 after Ctrl-C (without --web).
    """
    running: Coroutine[Any, Any, None]
    if web:
        running = _run_in_web_ui(seed, WINDOWS if windows_timing else WEB_TIMING)
    else:
        running = _run_on_terminal(
            seed, WINDOWS if windows_timing else Timing(), Console(), plain=plain
        )
    # The server owns its sockets and needs add_reader, which Windows' default loop lacks.
    with asyncio.Runner(loop_factory=ReconnectingEventLoop) as runner:
        sys.exit(runner.run(_with_status(running)))


async def _with_status(running: Coroutine[Any, Any, None]) -> int:
    """Run the demo and return the exit status."""
    try:
        await running
    except Interrupted:
        echo("Interrupted. The temporary server and its disk were removed.", err=True)
        return EXIT_INTERRUPTED
    except (DemoFailed, ClientError, StartError) as error:
        echo(f"Error: {error}", err=True)
        return EXIT_FAILED
    return 0


async def _run_on_terminal(seed: int, timing: Timing, console: Console, *, plain: bool) -> None:
    """Run the demo on the terminal. Raises Interrupted, DemoFailed, ClientError, StartError."""
    live = LiveTimeline(console) if console.is_terminal and not plain else None
    on_event = live.on_event if live else partial(print_event, console)
    with tempfile.TemporaryDirectory(prefix="pyiscsi-target-demo-") as directory:
        async with demo_server(Path(directory)) as server:
            simulation = server.simulation(plan(seed), timing, on_event)
            try:
                async with live.watching(simulation) if live else nullcontext():
                    outcome = await _unless_stopped(server, server.perform(simulation))
            finally:
                await simulation.close()
    for line in summary(outcome):
        echo(line)


async def _run_in_web_ui(seed: int, timing: Timing) -> None:
    """Run the demo in the web UI until Ctrl-C. Raises DemoFailed, StartError."""
    with tempfile.TemporaryDirectory(prefix="pyiscsi-target-demo-") as directory:
        async with demo_server(Path(directory)) as server:
            web_demo, web = WebDemo(server, seed, timing), _web_process(server)
            web.start()
            try:
                echo(f"Open {url_with_token(f'{web.url}?seed={seed}', server.state_dir)}")
                port = urlsplit(web.url).port
                tunnel = f"ssh -L {port}:127.0.0.1:{port} SERVER"
                echo(f"If your browser is on another computer, first run this there: {tunnel}")
                echo("The demo starts when you open the page. Press Ctrl-C to stop.")
                with suppress(Interrupted):
                    await _unless_stopped(server, web_demo.run())
            finally:
                web.stop()
            if web_demo.failures:
                raise DemoFailed("; ".join(web_demo.failures))


def _web_process(server: DemoServer) -> WebProcess:
    """Bind the web UI to its default port, or to a free one if that port is in use."""
    try:
        return WebProcess(Endpoint("127.0.0.1", WEB_PORT), server.state_dir)
    except OSError:
        return WebProcess(Endpoint("127.0.0.1", 0), server.state_dir)


async def _unless_stopped[T](server: DemoServer, running: Coroutine[Any, Any, T]) -> T:
    """Await `running`. Raises Interrupted if Ctrl-C or SIGTERM stops the server first."""
    work = asyncio.create_task(running)
    stop = asyncio.create_task(server.app.run_until_stopped())
    try:
        await asyncio.wait({work, stop}, return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            raise Interrupted
        return work.result()
    finally:
        for task in (work, stop):
            task.cancel()
        await asyncio.gather(work, stop, return_exceptions=True)
