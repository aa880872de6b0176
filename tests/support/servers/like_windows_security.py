"""Windows' ACLs and installed services, for `like_windows`.

A file's own entries are stored in an extended attribute, and the rest is inherited from its
directories. Nothing is enforced: a test asks `can` whether an account would have access.
"""

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from pyiscsi_target.windows.sddl import GROUPS_OF_A_SERVICE, Access, Descriptor
from pyiscsi_target.windows.service_command import InstalledService, State

MACHINE = "LIKE_WINDOWS_MACHINE"
"""This variable can name a JSON file with "elevated", with "services" (configs by name), and with
"automatic" (the other services that start at boot)."""
USER = "S-1-5-21-1-2-3-1001"
DRIVE = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;0x1200a9;;;BU)"
"""What the root directory passes on. Users can read, as on Windows Server."""
_ATTRIBUTE = "user.sddl"
_ENTRY = r"\(A;(\w*);([^)]*)\)"


def sddl_of(path: Path) -> str:
    os.stat(path)
    dacl = DRIVE if path == path.parent else "D:"
    with suppress(OSError):
        dacl = os.getxattr(path, _ATTRIBUTE).decode()
    if not dacl.startswith("D:P"):
        entries = re.findall(_ENTRY, sddl_of(path.parent))
        dacl += "".join(f"(A;OICIID;{rest})" for flags, rest in entries if "OI" in flags)
    return f"O:BA{dacl}"


def set_dacl(path: Path, sddl: str) -> None:
    own = (f"(A;{flags};{rest})" for flags, rest in re.findall(_ENTRY, sddl) if "ID" not in flags)
    dacl = ("D:P" if Descriptor.parse(sddl).is_protected else "D:") + "".join(own)
    os.setxattr(path, _ATTRIBUTE, dacl.encode())


def can(sid: str, access: Access, path: Path) -> bool:
    """Return whether an account that is not an administrator has this access."""
    return Descriptor.parse(sddl_of(path)).allows(access, [sid, *GROUPS_OF_A_SERVICE])


def _create_directory(path: Path, sddl: str) -> None:
    os.mkdir(path, 0o700)
    with suppress(OSError):  # like FAT, a file system without extended attributes has no ACLs
        set_dacl(path, sddl)


def _grant(path: Path, sid: str, rights: int) -> None:
    set_dacl(path, f"{sddl_of(path)}(A;OICI;{rights:#x};;;{sid})")


def _machine(key: str, default):
    file = os.environ.get(MACHINE)
    return json.loads(Path(file).read_bytes()).get(key, default) if file else default


def add_drives() -> None:
    """Let a directory whose name starts with "drive-" count as the root of a drive."""
    if MACHINE in os.environ:
        from pyiscsi_target.admin.hosting.grants import grantable

        grantable.is_root = lambda path: path == path.parent or path.name.startswith("drive-")


def security():
    """Return a replacement for `pyiscsi_target.windows.security`."""
    return SimpleNamespace(
        is_administrator=lambda: _machine("elevated", True),
        current_user_sid=lambda: USER,
        sddl_of=sddl_of,
        set_dacl=set_dacl,
        create_directory=_create_directory,
        grant=_grant,
    )


def services():
    """Return a replacement for the queries in `pyiscsi_target.windows.services`."""
    return SimpleNamespace(
        installed_services=lambda: [
            InstalledService(name, Path("python.exe"), Path(config))
            for name, config in _machine("services", {}).items()
        ],
        service_state=lambda name: State.STOPPED,
        starts_at_boot=lambda name: name in _machine("automatic", ()),
    )
