"""A command, and what is known about it after it has ended."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from tests.lifecycle.processes import Json, Process


@dataclass(frozen=True)
class Command:
    """An action with its fields. A `folder` that ends in `/#N` means the Nth newest backup."""

    action: str
    fields: Json = field(default_factory=dict)
    as_root: bool = False
    files: dict[str, Path] = field(default_factory=dict)
    """The files to give instead of these disks and of the config, in the config's directory."""

    @property
    def disks(self) -> list[str]:
        """The names of the disks that the command refers to."""
        value = self.fields.get("disks") or self.fields.get("disk") or []
        return [value] if isinstance(value, str) else [*value]

    @property
    def folders(self) -> list[str]:
        """The destination or the backups that the command refers to."""
        value = self.fields.get("folder") or []
        return [value] if isinstance(value, str) else [*value]


@dataclass(frozen=True)
class Run:
    """A command that was started. Its properties are valid once it has ended."""

    command: Command
    process: Process

    @property
    def action(self) -> str:
        return self.command.action

    @property
    def fields(self) -> Json:
        return self.command.fields

    @cached_property
    def result(self) -> Json:
        return self.process.result

    @property
    def restored_disks(self) -> list[str]:
        """The names that the disks of a restore have afterwards, as far as they are known."""
        return self.result.get("disks", self.command.disks)

    @property
    def succeeded(self) -> bool:
        return self.process.status == 0

    @property
    def may_have_acted(self) -> bool:
        """Whether it has succeeded, was interrupted, or reports work next to its errors.

        Whatever the text of any other error, the command must have changed nothing.
        """
        is_partial = self.result.get("error_kind") == "failed" and self.result.get("messages")
        return bool(self.succeeded or self.process.is_disturbed or is_partial)
