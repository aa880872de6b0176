"""Explains why a block device cannot be opened, and how to fix it."""

import errno
import os
import re
import shlex
from pathlib import Path

from ...linux import access_remedies
from .device import ROOT, Device, device_at
from .identity import persistent_link
from .uses import together, uses_of

_RULES = "/etc/udev/rules.d/99-pyiscsi-target.rules"
_UNSAFE = re.compile(r"[^\w.:=@/+-]", re.ASCII)  # characters that are unsafe in a udev pattern


def why_refused(error: OSError) -> str | None:
    """Explain an error from opening a device. Return None if there is nothing to add. Blocking."""
    if error.errno not in (errno.EACCES, errno.EBUSY) or not error.filename:
        return None
    path = Path(os.fsdecode(error.filename))
    device = device_at(path)
    if device is None:
        return None
    if error.errno == errno.EACCES:
        return _permission(path, device)
    uses = uses_of(device)
    if not uses:
        command = shlex.join(["fuser", "-v", str(path)])
        return (
            f"{error.strerror}: a program, a container or a ZFS pool is using it; to find out"
            f" which, run: {command}"
        )
    return f"{error.strerror}: {together(uses)}"


def _permission(path: Path, device: Device) -> str | None:
    """Explain how to grant access with a udev rule, because udev undoes `chown` at each boot."""
    rule = rule_for(device, user_name())
    if rule is None:
        return None
    commands = (
        f"echo {shlex.quote(rule)} >> {_RULES}",
        "udevadm control --reload",
        shlex.join(["udevadm", "trigger", f"--name-match={path}"]),
    )
    return (
        f'{os.strerror(errno.EACCES)}; to give user "{user_name()}" permanent access, run as root:'
        f" {' && '.join(commands)}"
    )


def rule_for(device: Device, user: str) -> str | None:
    """Return a udev rule that makes `user` the device's owner.

    Returns None if the device has no persistent link in /dev for the rule to match.
    """
    link = persistent_link(device)
    if link is None:
        return None
    name = _UNSAFE.sub("?", str(link.relative_to(ROOT / "dev")))
    return f'SUBSYSTEM=="block", SYMLINK=="{name}", OWNER="{user}"'


def user_name() -> str:
    """Return the name of this process's user, or the UID if udev might not accept the name."""
    number = os.getuid()
    name = access_remedies.user_name(number)
    if name is None:  # the user has no passwd entry, as in a container
        return str(number)
    return str(number) if _UNSAFE.search(name) else name
