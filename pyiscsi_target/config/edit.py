"""Edit a config file: comments, order and layout stay.

The new file replaces the old one atomically, and only if it is a valid config.
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit import TOMLDocument
from tomlkit.items import AoT, InlineTable, SingleKey, Table

from ..storage.file.durability import sync_directory
from ..util.os_errors import reason
from .iscsi_names import copied_names, normalise
from .load import ConfigError, Problem, config_error, load_config
from .model import Config

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

MAX_DISK_NAME = 56  # of 64 characters, so that there is room for a number
_UNITS = ("TiB", "GiB", "MiB", "KiB")


@dataclass(frozen=True, slots=True)
class ConfigEdit:
    """A config that is being changed. `config`: what its file says. Functions change `document`."""

    path: Path
    config: Config
    document: TOMLDocument
    _before: bytes
    _files: ExitStack

    def draft(self) -> tuple[Path, Config]:
        """A file with the changes beside the config, until the block ends, and what it says.

        Raises ConfigError if that would not be a valid config any more.
        """
        line_end = "\r\n" if b"\r\n" in self._before else "\n"
        text = _without_removed(tomlkit.dumps(self.document)).replace("\n", line_end)
        new = self._files.enter_context(_beside(self.path, ".tmp", text.encode()))
        return new, _load_new(new, self.path)

    def write(self) -> Config:
        """Let the file have the changes. If the rest of the block fails, it is as before."""
        new, config = self.draft()
        # Written now, so that a full disk cannot keep it from coming back.
        old = self._files.enter_context(_beside(self.path, ".old", self._before))
        self._files.enter_context(_replaced(self.path.resolve(), old, new))
        return config


@contextmanager
def edit_config(path: Path) -> Iterator[ConfigEdit]:
    """Change the config at `path` in a block, while no other command does.

    Raises ConfigError if the file is not valid, or cannot be read or written.
    """
    try:
        target = path.resolve()
        with _one_at_a_time(target.parent), ExitStack() as files:
            before, config = target.read_bytes(), load_config(path)
            document = tomlkit.parse(before.decode("utf-8-sig").replace("\r\n", "\n"))
            yield ConfigEdit(path, config, document, before, files)
    except OSError as error:
        raise config_error(path, (), f"cannot be changed: {reason(error)}") from error


@contextmanager
def _beside(path: Path, suffix: str, content: bytes) -> Iterator[Path]:
    """A file with this content for the block, in the same folder: relative paths stay valid."""
    temporary = path.with_name(f".{path.name}{suffix}")
    try:
        temporary.unlink(missing_ok=True)  # another user may have it open, or it may be a link
        with open(temporary, "xb", opener=_private) as file:
            _take_over_access(path, temporary)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)


def _load_new(new: Path, path: Path) -> Config:
    """Load the changed config. Its errors have no lines, because nobody will see this file."""
    try:
        return load_config(new)
    except ConfigError as error:
        problems = [Problem(None, problem.key, problem.message) for problem in error.problems]
        raise ConfigError(path, problems) from error


@contextmanager
def _replaced(target: Path, old: Path, new: Path) -> Iterator[None]:
    """The file `new` takes the place of `target`, and `old` does so if the block fails."""
    _replace(target, new)
    try:
        yield
    except BaseException:
        _replace(target, old)
        raise


def _replace(target: Path, new: Path) -> None:
    new.replace(target)
    sync_directory(target.parent)


@contextmanager
def new_content(path: Path, content: bytes) -> Iterator[None]:
    """Change the content of a file. If the block fails, the file is as before. Raises OSError."""
    target = path.resolve()
    with (
        _one_at_a_time(target.parent),
        _beside(target, ".old", target.read_bytes()) as old,
        _beside(target, ".tmp", content) as new,
        _replaced(target, old, new),
    ):
        yield


@contextmanager
def _one_at_a_time(folder: Path) -> Iterator[None]:
    """Wait while another command changes a config in this folder, or its change would be lost."""
    if fcntl is None:
        yield
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _take_over_access(source: Path, copy: Path) -> None:
    """A service must still be able to read its config after root has edited it."""
    status = source.stat()
    if sys.platform != "win32" and os.getuid() == 0:
        os.chown(copy, status.st_uid, status.st_gid)
    copy.chmod(status.st_mode & 0o777)


def _private(path: str, flags: int) -> int:
    """An opener for files that no other user can read."""
    return os.open(path, flags, 0o600)


def exact_size(size_bytes: int) -> str | int:
    """The size in the largest unit that needs no fraction."""
    for power, unit in zip((40, 30, 20, 10), _UNITS, strict=True):
        if size_bytes >= 1 << power and not size_bytes % (1 << power):
            return f"{size_bytes >> power} {unit}"
    return size_bytes


def set_size(document: TOMLDocument, disk: str, size_bytes: int) -> None:
    """Change the `size` of the disk, if it has one."""
    table = document["disks"][disk]
    if "size" in table:
        table["size"] = exact_size(size_bytes)


def set_portals(document: TOMLDocument, portals: Sequence[str]) -> None:
    """Change where the server listens."""
    document.setdefault("server", tomlkit.table())["portals"] = list(portals)


def set_web(document: TOMLDocument, web: str) -> None:
    """Change the address of the web page. `off`: none."""
    address = False if web == "off" else web
    document.setdefault("server", tomlkit.table())["web"] = address


def add_disk(
    document: TOMLDocument,
    name: str,
    path: str,
    block_size: int,
    image_format: str | None = None,
    size_bytes: int | None = None,
) -> None:
    """Add a table for a disk.

    `image_format` is needed if its name does not tell it, and `size_bytes` if its file is missing.
    """
    disks = document.setdefault("disks", tomlkit.table(is_super_table=True))
    table = tomlkit.table()
    table.add("path", path)
    if image_format:
        table.add("format", image_format)
    if block_size != 512:
        table.add("block_size", block_size)
    if size_bytes is not None:
        table.add("size", exact_size(size_bytes))
    table.add(tomlkit.nl())
    disks[name] = table


def remove_disk(document: TOMLDocument, name: str) -> None:
    """Remove the table of a disk, and its LUNs."""
    for luns, lun in _luns_of(document, name):
        del luns[lun]
    _remove_table(document["disks"], name)


def rename_disk(document: TOMLDocument, name: str, new: str) -> None:
    """Change the name of a disk, also in LUN maps."""
    for luns, lun in _luns_of(document, name):
        luns[lun] = new
    # tomlkit renames no table. One that is written in several places has a part in each.
    for parts in [part.value.body for key, part in document.body if key and key.key == "disks"]:
        for index, (key, table) in enumerate(parts):
            if key is not None and key.key == name:
                parts[index] = (renamed := SingleKey(new, sep=key.sep)), table
                renamed._dotted = key.is_dotted()
                if isinstance(table, Table) and table.display_name:
                    table.display_name = f"disks.{renamed.as_string()}"


def _luns_of(document: TOMLDocument, disk: str) -> Iterator[tuple[Any, str]]:
    """Each LUN of the disk, with the map that has it, which may be changed."""
    for target in document.get("targets", {}).values():
        for table in (target, *target.get("initiators", [])):
            luns = table.get("luns", {}) if isinstance(table, Mapping) else {}
            for lun in [lun for lun, name in luns.items() if name == disk]:
                yield luns, lun
                _tidy_luns(table)


def add_target(document: TOMLDocument, name: str, initiators: Sequence[str]) -> None:
    """Add a table for a target without disks."""
    table = tomlkit.table()
    table.add("luns", tomlkit.inline_table())
    table.add("initiators", list(initiators))
    table.add(tomlkit.nl())
    document.setdefault("targets", tomlkit.table(is_super_table=True))[name] = table


def remove_target(document: TOMLDocument, name: str) -> None:
    """Remove the table of a target."""
    _remove_table(document["targets"], _written_name(document, name))


def add_lun(document: TOMLDocument, target: str, lun: int, disk: str) -> None:
    """Add the disk to the `luns` of an existing target."""
    table = _target(document, target)
    table.setdefault("luns", tomlkit.inline_table())[str(lun)] = disk
    _tidy_luns(table)


def _tidy_luns(table: Any) -> None:
    """Write `luns` again as people write it: tomlkit forgets spaces or leaves some."""
    if isinstance(table["luns"], InlineTable):
        luns = [f"{lun} = {tomlkit.item(disk).as_string()}" for lun, disk in table["luns"].items()]
        table["luns"] = tomlkit.value(f"{{ {', '.join(luns)} }}" if luns else "{}")


def add_initiator(document: TOMLDocument, target: str, initiator: str) -> None:
    """Admit an initiator to an existing target."""
    rules = _target(document, target).setdefault("initiators", tomlkit.array())
    rules.append({"name": initiator} if isinstance(rules, AoT) else initiator)


def add_chap(document: TOMLDocument, target: str, user: str, secret_file: str) -> None:
    """Let another name and secret be valid for logins to the target."""
    table = _target(document, target)
    new = {"user": user, "secret_file": secret_file}
    old = table.get("chap")
    if isinstance(old, AoT):
        old.append(tomlkit.item(new))
    else:
        _set_chap(table, [*_chaps(old), new])


def keep_last_chap(document: TOMLDocument, target: str) -> None:
    """Let only the newest name and secret be valid for logins to the target."""
    table = _target(document, target)
    _set_chap(table, _chaps(table["chap"])[-1:])


def remove_chap(document: TOMLDocument, target: str) -> None:
    """Let initiators log in to the target without a password, in both directions."""
    table = _target(document, target)
    for key in ("chap", "mutual_chap"):
        table.pop(key, None)


def _chaps(chap: Any) -> list[dict[str, Any]]:
    plain = [] if chap is None else chap.unwrap()
    return plain if isinstance(plain, list) else [plain]


def _set_chap(table: Any, chaps: Sequence[Mapping[str, Any]]) -> None:
    entries = [
        "{ " + ", ".join(f"{key} = {tomlkit.item(one[key]).as_string()}" for key in one) + " }"
        for one in chaps
    ]
    lines = "".join(f"    {entry},\n" for entry in entries)
    table.pop("chap", None)
    table["chap"] = tomlkit.value(entries[0] if len(entries) == 1 else f"[\n{lines}]")


def remove_initiator(document: TOMLDocument, target: str, initiator: str) -> list[int]:
    """Remove a name, pattern, address or network from the `initiators`.

    Returns where it was in the list. Empty: it is not there.
    """
    rules = _target(document, target).get("initiators", [])
    names = [
        rule if isinstance(rule, str) else rule.get("name") or rule["address"] for rule in rules
    ]
    wanted = list(map(normalise, copied_names(initiator)))
    found = [
        i for i, name in enumerate(names) if list(map(normalise, copied_names(name))) == wanted
    ]
    for index in reversed(found):
        del rules[index]
    return found


def _target(document: TOMLDocument, name: str) -> Any:
    return document["targets"][_written_name(document, name)]


def _written_name(document: TOMLDocument, target: str) -> str:
    """The name of the target as the file has it: perhaps in upper case."""
    return next(name for name in map(str, document["targets"]) if normalise(name) == target)


# Remove tables
#
# For tomlkit, the comment above a table is the end of the table before it. So a table that it
# removes takes the comment of the next one with it, and leaves its own. Therefore a removed table
# only gets a mark in its header, and is cut out of the text.

_REMOVED = "\N{OBJECT REPLACEMENT CHARACTER}"
_HEADER = re.compile(r"^(?=[ \t]*\[)", re.MULTILINE)
_COMMENT_ABOVE = re.compile(r"(?<=\n\n)(?:[ \t]*#.*\n)+\Z")  # not the one at the top of the file
_END = re.compile(r"(?:^[ \t]*(?:#.*)?\n)*\Z", re.MULTILINE)  # comments and empty lines
_EMPTY_LINE = re.compile(r"^[ \t]*\n", re.MULTILINE)


def _remove_table(tables: Any, name: str) -> None:
    if isinstance(tables[name], Table) and tables[name].display_name:
        _mark_removed(tables[name])
    else:  # it has no header of its own
        del tables[name]


def _mark_removed(item: object) -> None:
    """Mark the table and those in it."""
    if isinstance(item, Table):
        item.comment(_REMOVED)
    if isinstance(item, Table | AoT):
        for inner in item.values() if isinstance(item, Table) else item:
            _mark_removed(inner)


def _without_removed(text: str) -> str:
    kept, *tables = _HEADER.split(text)
    for table in tables:
        if _REMOVED in table.partition("\n")[0]:
            kept = _COMMENT_ABOVE.sub("", kept)
            end = _END.search(table)
            assert end is not None
            table = _EMPTY_LINE.split(end[0], maxsplit=1)[-1]  # what belongs to the next table
        kept += table
    return kept.rstrip("\n") + "\n"


def disk_name(image: Path) -> str:
    """A valid name for a disk, made from the name of its file."""
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", image.stem).strip("-._")
    return name[:MAX_DISK_NAME].rstrip("-._") or "disk"
