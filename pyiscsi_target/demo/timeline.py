"""Display a simulation: a live view on a terminal, and one line per event otherwise."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from .node import Node
from .simulation import Simulation
from .story import Event

FRAME_S = 0.1  # the refresh interval
WIDTH_MAXIMUM = 100
_LOG_LINES_MINIMUM = 6
_LINES_BELOW = 2  # for the cursor, and for ^C

STYLES = {
    "step": "",
    "record": "dim",
    "wait": "yellow",
    "power": "bold white on red",
    "refused": "bold green",  # the fencing has worked
    "good": "green",
}
_STATE_STYLES = {"no power": "bold red", "writing": "green"}


def print_event(console: Console, event: Event) -> None:
    line = f"{event.at_s:8.3f} s  node {event.node}  {event.text}"
    console.print(line, markup=False, highlight=False, soft_wrap=True)


@dataclass(slots=True)
class Row:
    """A line of the log: an event, or several records of one node."""

    event: Event
    first_record: str

    @property
    def text(self) -> str:
        """The text of the line."""
        if self.event.type != "record" or self.first_record == self.event.disk:
            return self.event.text
        return f"writes records {self.first_record} to {self.event.disk}"


def add_row(rows: list[Row], event: Event) -> None:
    """Add an event to the log. Consecutive records of one node share a line."""
    last = rows[-1].event if rows else None
    if last and event.type == last.type == "record" and event.node == last.node:
        rows[-1].event = event
    else:
        rows.append(Row(event, event.disk))


class LiveTimeline:
    """Draws the two nodes, the disk between them and a log, ten times per second."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._rows: list[Row] = []

    def on_event(self, event: Event) -> None:
        add_row(self._rows, event)

    @contextlib.asynccontextmanager
    async def watching(self, simulation: Simulation) -> AsyncIterator[None]:
        with Live(console=self._console, auto_refresh=False) as live:
            drawing = asyncio.create_task(self._draw(live, simulation))
            try:
                yield
            finally:
                drawing.cancel()
                await asyncio.gather(drawing, return_exceptions=True)
                live.update(self.render(simulation), refresh=True)

    async def _draw(self, live: Live, simulation: Simulation) -> None:
        while True:
            live.update(self.render(simulation), refresh=True)
            await asyncio.sleep(FRAME_S)

    def render(self, simulation: Simulation) -> RenderableType:
        """Render the current state."""
        width = min(self._console.width, WIDTH_MAXIMUM)
        heads = _heads(simulation, width)
        room = max(_LOG_LINES_MINIMUM, self._console.height - self._lines_of(heads) - _LINES_BELOW)
        rows = self._rows[-room:]
        while len(rows) > 1 and self._lines_of(_log(rows, width)) > room:
            del rows[0]  # on a narrow terminal, a row can take several lines
        return Group(heads, _log(rows, width))

    def _lines_of(self, part: RenderableType) -> int:
        return len(self._console.render_lines(part, pad=False))


def _heads(simulation: Simulation, width: int) -> Table:
    table = Table.grid(expand=True)
    for _ in range(3):
        table.add_column(ratio=1)
    table.width = width
    table.add_row(
        _node(simulation, simulation.nodes["A"], "cyan"),
        _disk(simulation),
        _node(simulation, simulation.nodes["B"], "magenta"),
    )
    return table


def _node(simulation: Simulation, node: Node, colour: str) -> Panel:
    key = Text(f"key {node.key:016X}") if node.registered else Text("not registered", "dim")
    last = "no record yet" if node.last_record is None else f"last record {node.last_record}"
    lines: list[RenderableType] = [
        Text(node.state, _STATE_STYLES.get(node.state, "bold")),
        key,
        Text(last),
        _progress(simulation, node),
    ]
    return Panel(Group(*lines), title=f"Node {node.name}", border_style=colour)


def _progress(simulation: Simulation, node: Node) -> RenderableType:
    wait = node.wait
    if wait is None:
        return Text("")
    waited_s = min(simulation.scene.now_s() - wait.since_s, wait.length_s)
    table = Table.grid(padding=(0, 1))
    table.add_row(
        Text(wait.what, "yellow"),
        ProgressBar(total=wait.length_s, completed=waited_s, width=8),
    )
    return table


def _disk(simulation: Simulation) -> Panel:
    owner = Text("not reserved", "dim")
    if simulation.scene.owner is not None:
        owner = Text(f"owned by node {simulation.scene.owner}", "bold green")
    lines = (
        owner,
        Text("type 5, WE-RO" if simulation.scene.owner else ""),
        Text(f"{simulation.scene.log.last_number} records"),
        Text(f"{simulation.scene.now_s():.1f} s", "dim"),
    )
    return Panel(Group(*lines), title="Disk", border_style="white")


def _log(rows: Iterable[Row], width: int) -> Table:
    table = Table(width=width, box=None, show_header=False, padding=(0, 1, 0, 0))
    table.add_column(justify="right", width=6, style="dim")
    table.add_column(ratio=1)
    table.add_column(justify="center", width=7)
    table.add_column(ratio=1)
    for row in rows:
        event = row.event
        text = Text(row.text, STYLES[event.type])
        left, right = (text, Text("")) if event.node == "A" else (Text(""), text)
        table.add_row(f"{event.at_s:.2f}", left, Text(event.disk, STYLES[event.type]), right)
    return table
