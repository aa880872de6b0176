"""A stand-in for the Dockerfile's `python` images, so that the tests need no registry.

It is a minimal Debian system with Git, and with conda-forge's Python in /usr/local. It stays in the
user's cache until this file or the version of Python changes.
"""

import fcntl
import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts.deletion import delete_tree, temporary_directory
from tests.support.system.process import run_tool

CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
TIMEOUT_S = 600

_UNREAD = ("doc", "info", "locale", "man")


def base_image(python_version: str) -> Path:
    """Return the root directory of the image, and build it first if necessary. Requires root."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    recipe = python_version + Path(__file__).read_text(encoding="utf-8")
    root = cache / f"container-{hashlib.sha256(recipe.encode()).hexdigest()[:16]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "container.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            for old in cache.glob("container-*"):
                delete_tree(old)
            with temporary_directory(dir=cache, prefix="building-") as building:
                _build(Path(building), python_version).rename(root)
    return root


def _build(directory: Path, python_version: str) -> Path:
    root, python = directory / "root", directory / "python"
    debian = [
        *("mmdebstrap", "--quiet", "--mode=unshare", "--variant=apt", "--include=git"),
        '--aptopt=APT::Sandbox::User "root"',  # _apt cannot enter the cache directory
        "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in _UNREAD),
        *("bookworm", root),
    ]
    conda = [
        *("micromamba", "create", "--yes", "--quiet", "--no-pyc", "--always-copy"),
        *("--root-prefix", directory / "downloads", "--prefix", python),
        *("--relocate-prefix", "/usr/local", "--override-channels", "--channel", "conda-forge"),
        *(f"python={python_version}", "pip"),
    ]
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda command: run_tool(command, timeout_s=TIMEOUT_S), (debian, conda)))
    delete_tree(root / "usr/local")
    python.rename(root / "usr/local")
    # The build mounts this machine's certificates there, in case a proxy provides the packages.
    (root / "etc/pip.conf").write_text(f"[global]\ncert = {CERTIFICATES}\n", encoding="utf-8")
    return root
