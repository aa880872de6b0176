"""The size of a disk, which the disk and the config both have.

A server grows a disk that is smaller than the config says, but does not serve one that is larger.
So the larger size is always written first, in case the host loses its power in between.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

from ...config.edit import edit_config, set_size
from ...config.load import ConfigError, config_error
from ...config.model import Config
from ...config.values import format_size
from ...storage.schemes import is_volatile
from ..control import ControlError
from .action import SIZE, Action, Button, Disk, FormField, Text, size_bytes
from .configs import no_such_disk
from .context import ActionContext, Outcome, change
from .disks import LINUX


class Resize(Action):
    """Change the size of DISK, an image file or a disk of --config, to SIZE.

    A disk can only shrink if there is no data behind its new end. Images that have DISK as their
    parent become unusable. With --config, connected hosts are told the new size, and it is written
    to the config.
    """

    command = "disk resize"
    summary = "Change the size of a disk."
    takes_files = True
    button = Button("writable disk", "Grow", "Make disk {disk} larger", "Make it larger")

    action: Literal["grow"] = "grow"
    disk: Disk
    size: Annotated[Text, SIZE, FormField("New size, now {size_bytes}", "20 GiB")]

    def run(self, site: ActionContext) -> Outcome:
        config, new_bytes = site.load(), size_bytes(self.size)
        if self.disk not in config.disks:
            raise no_such_disk(config, site.file, self.disk)
        if is_volatile(config.disks[self.disk].path):
            message = "is in memory; change its size in the config"
            raise config_error(site.file, ("disks", self.disk), message)
        request = partial(site.ask, config, "resize", opens=[self.disk], disk=self.disk)
        # First, or a wrong size would be an error of the config.
        checked = request(size_bytes=new_bytes, dry_run=True)
        if site.dry_run:
            return self._plan(site, checked["before_bytes"], new_bytes, checked["initiators"])
        with sizes_in_config(site.file, config, {self.disk: new_bytes}):
            request(size_bytes=new_bytes)
        return Outcome((f"{self.disk}: {format_size(new_bytes)}",))

    def _plan(
        self, site: ActionContext, now_bytes: int, new_bytes: int, initiators: list[str]
    ) -> Outcome:
        now, new = format_size(now_bytes), format_size(new_bytes)
        if site.page_of is not None and new_bytes <= now_bytes:
            message = f"disk {self.disk!r} has {now} already; the page only makes disks larger"
            raise ControlError(message)
        if new_bytes == now_bytes:
            return Outcome()
        if new_bytes > now_bytes:
            site.explain(f"Afterwards, enlarge the partition and the file system. {LINUX}")
        sessions = [f"{initiator} is told the new size" for initiator in initiators]
        what = f"disk {self.disk}"
        return Outcome(changes=(change("changed", what, [f"size: {now} -> {new}"], sessions),))


@contextmanager
def sizes_in_config(path: Path, config: Config, sizes_bytes: Mapping[str, int]) -> Iterator[None]:
    """The disks get these sizes in the block, and the config at `path` has them, too.

    It gets larger ones before the block, and smaller ones after it. If that fails, it is as before.
    """
    now = {name: config.disks[name].size_bytes for name in sizes_bytes}
    differ = {name: new for name, new in sizes_bytes.items() if now[name] not in (None, new)}
    larger = {name: new for name, new in differ.items() if new > (now[name] or 0)}
    with ExitStack() as stack:
        if larger:
            _write(stack, path, larger)
        yield
    if smaller := {name: new for name, new in differ.items() if name not in larger}:
        try:
            with ExitStack() as stack:
                _write(stack, path, smaller)
        except ConfigError as error:
            sizes = ", ".join(f"disks.{name}.size to {new}" for name, new in smaller.items())
            message = f"{error}; the disk has its new size: set {sizes}, or it will grow again"
            raise ControlError(message) from error


def _write(stack: ExitStack, path: Path, sizes_bytes: Mapping[str, int]) -> None:
    edit = stack.enter_context(edit_config(path))
    for name, new in sizes_bytes.items():
        set_size(edit.document, name, new)
    edit.write()
