"""A stand-in for the Dockerfile's `python` images, so that the tests need no registry.

It is a minimal Debian system with Git, and with Debian's Python as a virtual environment in
/usr/local. It stays in the user's cache until this file changes.
"""

import fcntl
import hashlib
import os
from pathlib import Path

from scripts.deletion import delete_tree, temporary_directory
from tests.support.system.process import run_tool

CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
TIMEOUT_S = 600

_UNREAD = ("doc", "info", "locale", "man")


def base_image() -> Path:
    """Return the root directory of the image, and build it first if necessary. Requires root."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    recipe = Path(__file__).read_bytes()
    root = cache / f"container-{hashlib.sha256(recipe).hexdigest()[:16]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "container.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            for old in cache.glob("container-*"):
                delete_tree(old)
            with temporary_directory(dir=cache, prefix="building-") as building:
                _build(Path(building)).rename(root)
    return root


def _build(directory: Path) -> Path:
    root = directory / "root"
    command = [
        *("mmdebstrap", "--quiet", "--mode=unshare", "--variant=apt", "--include=git,python3-venv"),
        '--aptopt=APT::Sandbox::User "root"',  # _apt cannot enter the cache directory
        "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in _UNREAD),
        '--customize-hook=chroot "$1" python3 -m venv /usr/local',
        *("trixie", root),
    ]
    run_tool(command, timeout_s=TIMEOUT_S)
    # The build mounts this machine's certificates there, in case a proxy provides the packages.
    (root / "etc/pip.conf").write_text(f"[global]\ncert = {CERTIFICATES}\n", encoding="utf-8")
    return root
