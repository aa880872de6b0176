"""What the model knows about an image file.

After simultaneous or interrupted commands, several results are correct. The model therefore keeps
a set of possible contents, which shrinks to one as soon as the disk can be read.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tests.lifecycle.content import Content, overwritten
from tests.lifecycle.processes import Json, require


@dataclass
class Snapshot:
    content: Content
    size_bytes: int
    listed: Json
    """Its entry in `disk list` after the previous step."""
    has_branches: bool = False
    """Whether several images depend on it, so that it cannot be deleted."""
    reservations: object = None
    """The `stored_reservations` of its disk when it was taken, if they are known."""


@dataclass(eq=False)
class Image:
    """An image file, which outlives the name and the config entry of its disk."""

    possible: set[Content]
    history: set[Content] = field(default_factory=set)
    """Every content that it may have had during the current step."""
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    """Oldest first."""
    appearance: Json = field(default_factory=dict)
    """What hosts must see of it. A property is missing if a command was free to change it."""
    name: str | None = None
    wwn: str | None = None
    exists: bool = False
    is_reserved: bool = False
    may_have_keys: bool = False
    may_have_old_wwn: bool = False
    is_foreign: bool = False
    """Whether the server may have no record of having created the file, and so must keep it."""
    checked: object = None
    """The state of its files when its content was last read."""
    setup: object = None
    """The server process and the settings with which its appearance was last read."""

    def write(self, start: int, blocks: Content) -> None:
        self.possible = {overwritten(content, start, blocks) for content in self.possible}
        self.history |= self.possible
        self.checked = None


Timeline = list[dict[Image, set[Content]]]
"""The contents of the disks in use, before the first write of a step and after each one."""


def require_one_instant(
    copies: Mapping[Image, Content], timeline: Sequence[Mapping[Image, set[Content]]], what: object
) -> None:
    """Check that the disks had the contents of these copies at the same time."""
    is_consistent = not timeline or any(
        all(copies[image] in state[image] for image in copies.keys() & state.keys())
        for state in timeline
    )
    require(is_consistent, "all disks are copied at the same point in time", what)
