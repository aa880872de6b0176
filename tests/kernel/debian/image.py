"""The disks of Debian guests, which a scenario sets up as the manual describes.

Debian is downloaded once, and again when it has newer packages.
"""

import hashlib
import os
import re
import subprocess
from pathlib import Path

from tests.support.system.capabilities import MOUNTS
from tests.support.system.process import run_tool, tool

BOOT = Path(__file__).parent / "boot"

_PACKAGES = (
    *("busybox-static", "dbus", "e2fsprogs", "iproute2", "kmod", "linux-image-cloud-amd64"),
    *("resource-agents", "systemd-sysv", "udev"),
)
_UNREAD = ("doc", "locale", "man")


def make_disks(folder, scenario, packages, *words, **secrets):
    """Create the kernel and the root file system of the guests in a directory.

    `scenario` is the directory with the setup script, which gets `words` and `secrets`.
    """
    debian = _debian(scenario.name, sorted({*_PACKAGES, *packages}))
    # Root may mount and change owners. Other users may do so in a user namespace.
    unshare = ["unshare", "--mount"]
    if not MOUNTS.is_available:
        unshare += ["--map-root-user", "--map-auto"]
    command = [*unshare, "bash", BOOT / "prepare", debian, folder, scenario / "setup", *words]
    subprocess.run(command, env=os.environ | secrets, check=True)


def _debian(scenario, packages):
    known = run_tool(["apt-cache", "policy", *packages]).stdout
    candidates = " ".join(re.findall(r"Candidate: .*", known))
    version = hashlib.sha256(f"{packages}{_UNREAD}{candidates}".encode()).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    archive = cache / f"{scenario}-{version}.tar"
    if not archive.exists():
        cache.mkdir(parents=True, exist_ok=True)
        for old in cache.glob(f"{scenario}-*.tar"):
            old.unlink()
        building = archive.with_suffix(".new.tar")
        subprocess.run(
            [
                *(
                    tool("mmdebstrap"),
                    "--quiet",
                    "--variant=apt",
                    f"--include={','.join(packages)}",
                ),
                '--aptopt=Apt::Install-Recommends "false"',
                *(f"--dpkgopt=path-exclude=/usr/share/{unread}/*" for unread in _UNREAD),
                *("bookworm", building),
            ],
            check=True,
        )
        building.rename(archive)
    return archive
