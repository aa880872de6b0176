"""Finds the version of this package.

The version comes from git. A build writes it into `_version.py`. A checkout asks git itself, so an
editable install stays correct after each `git pull`.
"""

import os
import re
import subprocess
from pathlib import Path

# The next release, used in a checkout without tags. pyproject.toml's `fallback-version` is this
# version with ".dev0".
NEXT = "0.2.0"
GIT_TIMEOUT_S = 5

_DESCRIBED = re.compile(r"v?(\d+)\.(\d+)\.(\d+)-(\d+)-(g\w+)")


def find_version(root: Path = Path(__file__).parents[1]) -> str:
    """Return the version of the package in the directory `root`."""
    is_checkout = os.path.exists(root / ".git")  # unlike `Path.exists`, False if access is denied
    return (_of_checkout(root) if is_checkout else None) or _built()


def _of_checkout(root: Path) -> str | None:
    """Compute the version as the build does, from the last tag and the commits since."""
    described = _git(root, "describe", "--tags", "--long", "--match", "*[0-9].*")
    if match := _DESCRIBED.fullmatch(described):
        major, minor, patch, distance = map(int, match.groups()[:4])
        if distance == 0:
            return f"{major}.{minor}.{patch}"
        return f"{major}.{minor}.{patch + 1}.dev{distance}+{match[5]}"
    count, commit = _git(root, "rev-list", "--count", "HEAD"), _git(root, "describe", "--always")
    return f"{NEXT}.dev{count}+g{commit}" if count and commit else None


def _git(root: Path, *arguments: str) -> str:
    """Return git's output, or "" if git is missing or rejects another user's repository."""
    command = ["git", "-C", str(root), *arguments]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=GIT_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""


def _built() -> str:
    try:
        from ._version import __version__  # type: ignore[import-not-found, unused-ignore]
    except ImportError:  # nobody has built or installed this source
        return f"{NEXT}.dev0"
    return str(__version__)
