"""The directories that a service must never be given access to. Does no I/O."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath, PureWindowsPath
from typing import Self

# Directories from which code is run, as {environment variable: path below its value}.
_CODE = {
    "SYSTEMROOT": "",
    "PROGRAMFILES": "",
    "PROGRAMFILES(X86)": "",
    "PROGRAMW6432": "",
    "PROGRAMDATA": "Microsoft/Windows/Start Menu",
    "APPDATA": "Microsoft",
}
_CODE_IN_A_PROFILE = (
    "AppData/Roaming/Microsoft",
    "AppData/Local/Microsoft",
    "AppData/Local/Programs",
)
_SHARED_IN_A_PROFILE = ("", "AppData/Local/Temp")
# PowerShell loads profiles and modules from these, in a Documents folder that can be anywhere.
_POWERSHELL = frozenset({"windowspowershell", "powershell"})
_PROGRAMS = (".exe", ".com", ".dll", ".bat", ".cmd")
_SHARED = ("PROGRAMDATA", "USERPROFILE", "LOCALAPPDATA", "PUBLIC")


@dataclass(frozen=True, slots=True)
class SystemDirectories:
    """Directories of Windows, of its users and of this program, with all links resolved."""

    code: frozenset[PurePath]
    """Directories in which write access, at any depth, lets one run code as another user."""
    shared: frozenset[PurePath]
    """Directories to which the service must not get access, though it may to a subdirectory."""
    profiles: PurePath | None
    r"""The directory of the user profiles, usually `C:\Users`."""
    windows: PurePath | None
    r"""The Windows directory, usually `C:\Windows`."""

    @classmethod
    def find(
        cls,
        environment: Mapping[str, str],
        resolve: Callable[[str], PurePath],
        *,
        libraries: Iterable[str] = (),
        programs: Iterable[str] = (),
    ) -> Self:
        """Find the system directories that `environment` names.

        `libraries` are added to `code`, and the directories in `programs` to `shared`.
        """
        code = [f"{environment[key]}/{below}" for key, below in _CODE.items() if key in environment]
        shared = [environment[key] for key in _SHARED if key in environment]
        code += _search_path(environment, "PSMODULEPATH")
        shared += _search_path(environment, "PATH")
        return cls(
            frozenset(map(resolve, (*code, *libraries))),
            frozenset(map(resolve, (*shared, *programs))),
            resolve(environment["PUBLIC"]).parent if "PUBLIC" in environment else None,
            resolve(environment["SYSTEMROOT"]) if "SYSTEMROOT" in environment else None,
        )

    def includes(self, path: PurePath) -> bool:
        """Return whether a resolved path is a drive's root or overlaps with a system directory."""
        code, shared = set(self.code), set(self.shared)
        for ancestor in (path, *path.parents):
            if ancestor.parent == self.profiles:
                code.update(ancestor / below for below in _CODE_IN_A_PROFILE)
                shared.update(ancestor / below for below in _SHARED_IN_A_PROFILE)
                # The Documents folder can be anywhere in a profile, such as in OneDrive.
                if path.name.lower() == "documents":
                    return True
        return (
            path == path.parent
            or not _POWERSHELL.isdisjoint(part.lower() for part in path.parts)
            or any(directory.is_relative_to(path) for directory in code | shared)
            or any(path.is_relative_to(directory) for directory in code)
        )

    def is_unfit_root(self, root: PurePath, names: Collection[str]) -> bool:
        r"""Return whether Windows might run a program that is planted in this root of a drive.

        `names` are the root's entries. For example, for the unquoted command
        `E:\Program Files\a.exe`, Windows first tries `E:\Program.exe`.
        """
        return (
            root in self.shared
            or (self.windows is not None and self.windows.is_relative_to(root))
            or has_programs(names)
        )


def has_programs(names: Collection[str]) -> bool:
    """Return whether a directory with these entries holds programs or PowerShell's profiles."""
    return any(
        name.endswith(_PROGRAMS) or name.startswith("program files") or name in _POWERSHELL
        for name in map(str.lower, names)
    )


def _search_path(environment: Mapping[str, str], key: str) -> list[str]:
    entries = (entry.strip().strip('"') for entry in environment.get(key, "").split(";"))
    return [entry for entry in entries if PureWindowsPath(entry).is_absolute()]
