"""The disks of Debian's machines, which a play sets up as its page says.

Debian is downloaded once, and again when it has newer packages.
"""

import hashlib
import os
import re
import subprocess
from pathlib import Path

from tests.support.system.process import run_tool, tool

BOOT = Path(__file__).parent / "boot"

_PACKAGES = (
    *("busybox-static", "dbus", "e2fsprogs", "iproute2", "kmod", "linux-image-cloud-amd64"),
    *("resource-agents", "systemd-sysv", "udev"),
)
_UNREAD = ("doc", "locale", "man")


def make_disks(folder, play, packages, *words, **secrets):
    """Make the kernel and the root file system of the machines in a folder.

    `play`: the folder with the script that sets Debian up. It gets the `words` and the `secrets`.
    """
    debian = _debian(play.name, sorted({*_PACKAGES, *packages}))
    # Root may mount and change owners. So may others, in a name space of their own.
    alone = ["unshare", "--mount"]
    if os.geteuid() != 0:
        alone += ["--map-root-user", "--map-auto"]
    command = [*alone, "bash", BOOT / "prepare", debian, folder, play / "setup", *words]
    subprocess.run(command, env=os.environ | secrets, check=True)


def _debian(play, packages):
    known = run_tool(["apt-cache", "policy", *packages]).stdout
    candidates = " ".join(re.findall(r"Candidate: .*", known))
    version = hashlib.sha256(f"{packages}{_UNREAD}{candidates}".encode()).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    archive = cache / f"{play}-{version}.tar"
    if not archive.exists():
        cache.mkdir(parents=True, exist_ok=True)
        for old in cache.glob(f"{play}-*.tar"):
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
