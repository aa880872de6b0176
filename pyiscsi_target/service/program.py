r"""The files of the Windows package, and their copy under Program Files.

    pyiscsi-target\
        pyiscsi-target.exe      starts the current version; this directory is on PATH
        PyIscsiTarget\          the PowerShell module of the current version
        examples\               its scripts for Hyper-V
        versions\0.2.0\         a copy of the package

Each version has its own directory, because Windows cannot replace a program that is running.
Only the files in a directory's manifest are ever deleted, so that anything else survives, such as
disks, or the virtual environment that earlier releases had their users create here.
"""

import gc
import importlib
import os
import re
import sys
import uuid
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Self

from ..util.durability import replacing, sync_file
from ..util.errors import ExpectedError
from ..util.files import (
    LONG_RETRY_S,
    FileInUse,
    discard,
    open_file,
    remove,
    remove_if_empty,
    rename,
    require_closed,
)

PRODUCT = "pyiscsi-target"
LAUNCHER = f"{PRODUCT}.exe"
PYTHON = Path("python", "python.exe")
MODULE = "PyIscsiTarget"
MANIFEST = "installed-files.txt"

_EXAMPLES = "examples"
# The package's own files and directories. Whatever users have put next to them is not copied.
_CONTENTS = ("python", "licenses", _EXAMPLES, "README.txt", LAUNCHER)
_LIBRARY = Path("python", "Lib", "site-packages", "pyiscsi_target")
_VERSIONS = "versions"
_SHEBANG = re.compile(rb"(<launcher_dir>\\)(?:versions\\([^\\]+)\\)?(python\\python\.exe)")
_DELETED = ".deleted"
_READ_BYTES = 1 << 18
_THREADS = 8  # creating a file mostly waits for the virus scanner and the flush


@dataclass(frozen=True)
class Tree:
    """Files to install, as paths relative to `root`."""

    root: Path
    files: Sequence[Path]
    size_bytes: int

    @classmethod
    def of(cls, root: Path, names: Collection[str] | None = None) -> Self:
        sizes = dict(_sizes(root, names))
        return cls(root, sorted(file.relative_to(root) for file in sizes), sum(sizes.values()))

    def is_copied_to(self, directory: Path) -> bool:
        """Return whether the copy is complete and intact."""
        if not (directory / MANIFEST).exists():
            return False
        try:
            return all(_read(self.root / file) == _read(directory / file) for file in self.files)
        except OSError:
            return False

    def copy_to(self, directory: Path) -> None:
        """Copy the files to `directory`, without their permissions or their Mark of the Web."""
        directory.mkdir(parents=True, exist_ok=True)
        names = "".join(f"{file.as_posix()}\n" for file in self.files)
        write_atomically(directory / MANIFEST, names.encode())
        for parent in {file.parent for file in self.files}:
            (directory / parent).mkdir(parents=True, exist_ok=True)

        def copy(file: Path) -> None:
            _write(directory / file, _read(self.root / file))

        pool = ThreadPoolExecutor(_THREADS)
        try:
            list(pool.map(copy, self.files))
        finally:
            pool.shutdown(cancel_futures=True)


@dataclass(frozen=True)
class Package:
    """An unpacked zip, or its installed copy."""

    root: Path
    version: str

    @classmethod
    def running(cls, version: str) -> Self:
        """Return the package that this process runs from. Raises ExpectedError if there is none."""
        python = Path(sys.executable)
        root = python.parent.parent
        if python != root / PYTHON or not (root / LAUNCHER).is_file():
            raise ExpectedError(
                f"only the program in the Windows package ({PRODUCT}-VERSION-windows-x64.zip) can"
                f" install itself; to run this copy as a service, use: {PRODUCT} service install"
            )
        return cls(root, version)

    @cached_property
    def tree(self) -> Tree:
        return Tree.of(self.root, _CONTENTS)

    @property
    def module(self) -> Tree | None:
        """The PowerShell module."""
        found = next((self.root / _LIBRARY).rglob(f"{MODULE}.psd1"), None)
        return Tree.of(found.parent) if found else None

    @property
    def examples(self) -> Tree | None:
        directory = self.root / _EXAMPLES
        return Tree.of(directory) if directory.is_dir() else None

    @property
    def autoload(self) -> Tree | None:
        """The stub module that has the name of Microsoft's IscsiTarget, and only loads ours."""
        module = self.module
        return module and Tree.of(module.root / "Autoload")

    def launcher_for(self, copy: Path) -> bytes:
        """Return a launcher that starts `copy` from the top of the program directory."""
        inner = f"{_VERSIONS}\\{copy.name}\\".encode()
        original = (self.root / LAUNCHER).read_bytes()
        launcher, found = _SHEBANG.subn(lambda match: match[1] + inner + match[3], original)
        if found != 1:
            raise ExpectedError(f"{self.root / LAUNCHER} is damaged; unpack the zip again")
        return launcher


class ProgramDirectory:
    """The directory under Program Files."""

    def __init__(self, program_files: Path) -> None:
        self.root = program_files / PRODUCT
        self.launcher = self.root / LAUNCHER
        self.module = self.root / MODULE
        self.examples = self.root / _EXAMPLES
        self.versions = self.root / _VERSIONS
        # Windows PowerShell and PowerShell 7 search this directory before the one in System32.
        self.autoload = program_files / "WindowsPowerShell" / "Modules" / "IscsiTarget"

    @property
    def autoloads(self) -> bool:
        """Whether the module that PowerShell loads automatically is installed, even in part."""
        return any(self.autoload.glob(f"{MANIFEST}*"))

    def remove_autoload(self) -> None:
        self._remove(self.autoload)

    def copy_of(self, python: Path) -> Path | None:
        """Return the installed copy to which `python` belongs, or None."""
        copy = python.parent.parent
        return copy if copy.parent == self.versions else None

    def current(self) -> Path | None:
        """Return the copy that the launcher starts."""
        with suppress(FileNotFoundError):
            if (match := _SHEBANG.search(self.launcher.read_bytes())) and match[2]:
                return self.versions / match[2].decode()
        return None

    def copies(self) -> list[Path]:
        return sorted(path for path in self.versions.glob("*") if path.is_dir())

    def has_files(self) -> bool:
        """Return whether anything is installed, even in part."""
        for directory in filter(
            Path.is_dir, (self.root, self.versions, self.module, self.examples, *self.copies())
        ):
            names = os.listdir(directory)
            if not names or any(name.startswith(MANIFEST) for name in names):
                return True
        return self.current() is not None or any(map(Path.is_file, self.versions.glob("*")))

    def directory_for(self, package: Package) -> tuple[Path, bool]:
        """Return an intact copy of the package and True, or else an unused path and False."""
        for copy in self.copies():
            if version_of(copy) == package.version and package.tree.is_copied_to(copy):
                return copy, True
        names = (package.version + (f"-{number}" if number > 1 else "") for number in count(1))
        return next(path for name in names if not (path := self.versions / name).exists()), False

    def set_launcher(self, content: bytes) -> None:
        try:
            write_atomically(self.launcher, content)
        except FileInUse, PermissionError:
            # The launcher is running, so it cannot be replaced. `_delete` renames it instead.
            self._delete(self.launcher)
            write_atomically(self.launcher, content)

    def replace(self, directory: Path, files: Tree) -> None:
        self._remove(directory)
        files.copy_to(directory)

    def prune(self, keep: Collection[Path | None]) -> None:
        """Remove the copies that are not in `keep`, unless a command still runs from them."""
        for copy in self.copies():
            if copy not in keep:
                with suppress(OSError):  # the next installation tries again
                    if (copy / MANIFEST).exists():
                        remove(copy / PYTHON, missing_ok=True)  # fails while it is running
                    self._remove(copy)
        self.delete_leftovers()

    def remove(self) -> None:
        """Remove all installed files. Those that are in use are renamed: see `delete_leftovers`."""
        # importlib.metadata keeps the standard library's archive open, which prevents renaming it.
        importlib.invalidate_caches()
        gc.collect()
        for archive in self.versions.glob("*/python/python*.zip"):
            # This fails if another command, such as a backup, is running from that copy.
            require_closed(archive, LONG_RETRY_S)
        self._remove(self.module)
        self._remove(self.examples)
        for copy in self.copies():
            self._remove(copy)
        discard(_temporary(self.launcher))
        if self.current() is not None:
            self._delete(self.launcher)

    def delete_leftovers(self) -> list[Path]:
        """Delete the files that were in use, and return those that still are."""
        for file in [*self.versions.glob(f"*{_DELETED}")]:
            with suppress(OSError):
                remove(file, timeout_s=0)
        remove_if_empty(self.versions, self.root)
        return sorted(self.versions.glob(f"*{_DELETED}"))

    def _remove(self, directory: Path) -> None:
        manifest = directory / MANIFEST
        with suppress(FileNotFoundError):
            files = [directory / name for name in manifest.read_text("utf-8").splitlines()]
            caches = {file.parent / "__pycache__" for file in files if file.suffix == ".py"}
            for file in (*files, *(file for cache in caches for file in cache.glob("*.pyc"))):
                self._delete(file)
            inner = {parent for file in files for parent in file.parents} - {*manifest.parents}
            remove_if_empty(*sorted(inner | caches, reverse=True))
            remove(manifest)
        discard(_temporary(manifest))
        remove_if_empty(directory)

    def _delete(self, file: Path) -> None:
        try:
            remove(file, missing_ok=True, timeout_s=0)
        except FileInUse, PermissionError:  # a running program or library can only be renamed
            self.versions.mkdir(exist_ok=True)
            rename(file, self.versions / f"{uuid.uuid4().hex}{_DELETED}")


def version_of(copy: Path) -> str:
    return copy.name.partition("-")[0]


def stable_module_directory() -> Path | None:
    """Return the PowerShell module's path that survives upgrades, or None if not installed."""
    copy = Path(sys.executable).parent.parent
    module = copy.parent.parent / MODULE
    return module if copy.parent.name == _VERSIONS and (module / MANIFEST).exists() else None


def write_atomically(file: Path, content: bytes) -> None:
    with replacing(file, _temporary(file), open_file, syncs_directory=False) as stream:
        stream.write(content)


def _temporary(file: Path) -> Path:
    return file.with_name(f"{file.name}.new")


# `_read` and `_write` avoid `open` and `stat`, whose extra system calls add up over thousands of
# small files.


def _read(file: Path) -> bytes:
    descriptor = open_file(file, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(descriptor, _READ_BYTES), b""))
    finally:
        os.close(descriptor)


def _write(file: Path, content: bytes) -> None:
    descriptor, rest = open_file(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), memoryview(content)
    try:
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        sync_file(descriptor, whole=True)  # the service must also start after a power failure
    finally:
        os.close(descriptor)


def _sizes(directory: Path, names: Collection[str] | None = None) -> Iterator[tuple[Path, int]]:
    """Yield the files below `directory`, or below some of its entries, with their sizes."""
    with os.scandir(directory) as scan:
        entries = [entry for entry in scan if names is None or entry.name in names]
    for entry in entries:
        if entry.is_dir():
            yield from _sizes(Path(entry.path))
        else:
            yield Path(entry.path), entry.stat().st_size
