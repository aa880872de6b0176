"""The demo in a terminal: the events, and below them the nodes, the disk and the client.

Without a terminal, only the events are printed.
"""

import time
from collections.abc import Callable

from rich.live import Live
from rich.table import Column, Table

from tests.kernel.sql_cluster.client import Client

_HOLDS = "holds the reservation"


class Picture:
    """`power` maps each node to its power state. `holder` returns the data disk's owner."""

    def __init__(self, console, nodes):
        self.power = dict.fromkeys(nodes, False)
        self.holder: Callable[[], str] = str
        self.client: Client | None = None
        self._console = console
        self._begun = time.monotonic()
        self._live = Live(console=console, get_renderable=self._table, refresh_per_second=2)

    def __enter__(self):
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_):
        if self._console.is_terminal:
            self._live.stop()

    def say(self, event):
        """Print an event with the elapsed time."""
        self._console.print(
            f"{self._time()}  {event}", highlight=False, markup=False, soft_wrap=True
        )

    def _time(self):
        minutes, seconds = divmod(int(time.monotonic() - self._begun), 60)
        return f"{minutes:3}:{seconds:02}"

    def _table(self):
        data_disk = Column("data disk", min_width=len(_HOLDS))
        table = Table("node", "power", data_disk, caption_justify="left")
        holder = self.holder()
        for node, power in self.power.items():
            table.add_row(node, "on" if power else "[red]off", _HOLDS if node == holder else "")
        table.caption = f"{self._time()}  {self._last_commit()}"
        return table

    def _last_commit(self):
        if self.client is None or not self.client.acknowledged:
            return "client: no commit yet"
        return f"client: commit {self.client.acknowledged}, {self.client.silent_s:.0f} s ago"
