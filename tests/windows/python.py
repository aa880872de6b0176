"""Windows' own Python: this one on Windows, and one under Wine elsewhere.

The latter is made of conda-forge's Python, PyPI's libraries and Debian's Wine. It stays in the
cache folder of the user. The program itself is run from this repository.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import dataclass, field
from pathlib import Path, PureWindowsPath

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool, tool

VERSION = "3.13"
_LINKER = "x86_64-w64-mingw32-ld"
_LIBRARIES = (
    *tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"][
        "dependencies"
    ],
    *("colorama", "pytest", "pytest-asyncio", "pytest-timeout"),
)
# Parts of Wine that would ask for a download, or write menu entries into the home directory.
_WITHOUT_WINDOW = "mscoree,mshtml,winemenubuilder.exe="

# Rust's libraries take random numbers from this library of Windows 10, which Wine 8 lacks.
_RANDOM_NUMBERS = """\
LIBRARY bcryptprimitives.dll
EXPORTS
    ProcessPrng = advapi32.SystemFunction036
"""
# Python uses two parts of Windows only if they are there. Those of Wine 8 end the process.
_AT_START = """\
import _winapi

vars(_winapi).pop("CopyFile2", None)
"""


@dataclass(frozen=True)
class WindowsPython:
    command: list[str | Path] = field(default_factory=lambda: [sys.executable])
    environment: dict[str, str] = field(
        default_factory=lambda: {"PYTHONPATH": str(ROOT), "PYTHONUTF8": "1"}
    )

    def path(self, path):
        """The path as Windows has it, with its drive."""
        return str(path) if os.name == "nt" else str(PureWindowsPath(f"Z:{path}"))


def windows_python():
    """Set it up if necessary, which takes a minute or two."""
    if os.name == "nt":
        return WindowsPython()
    import fcntl

    for name in ("micromamba", "wine", _LINKER):
        tool(name)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    made_from = Path(__file__).read_text(encoding="utf-8") + "\n".join(_LIBRARIES)
    folder = cache / f"windows-{hashlib.sha256(made_from.encode()).hexdigest()[:16]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "windows.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            for old in cache.glob("windows-*"):
                shutil.rmtree(old)
            with tempfile.TemporaryDirectory(dir=cache, prefix="building-") as building:
                _build(Path(building) / "windows")
                (Path(building) / "windows").rename(folder)
    environment = {
        "PYTHONPATH": str(PureWindowsPath(f"Z:{ROOT}")),
        "PYTHONUTF8": "1",
        "WINEPREFIX": str(folder / "wine"),
        "WINEDEBUG": "-all",
        # Python brings Microsoft's C library. Wine would take its own.
        "WINEDLLOVERRIDES": f"{_WITHOUT_WINDOW};ucrtbase,vcruntime140,vcruntime140_1=n,b",
    }
    return WindowsPython(["wine", folder / "python" / "python.exe"], environment)


def _build(folder):
    python = folder / "python"
    packages = python / "Lib" / "site-packages"
    run_tool(
        [
            *("micromamba", "create", "--yes", "--quiet", "--platform", "win-64"),
            *("--root-prefix", folder / "downloads", "--prefix", python),
            *("--override-channels", "--channel", "conda-forge", f"python={VERSION}"),
        ],
        env={"CONDA_OVERRIDE_WIN": "10"},
        timeout_s=600,
    )
    shutil.rmtree(folder / "downloads", ignore_errors=True)
    run_tool(
        [
            *(sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"),
            *("--platform", "win_amd64", "--python-version", VERSION, "--only-binary=:all:"),
            *("--target", packages, *_LIBRARIES),
        ],
        timeout_s=600,
    )
    exports = folder / "random.def"
    exports.write_text(_RANDOM_NUMBERS, encoding="ascii")
    run_tool([_LINKER, "-shared", "-o", python / "bcryptprimitives.dll", exports])
    (python / "DLLs" / "_wmi.pyd").unlink()
    (packages / "sitecustomize.py").write_text(_AT_START, encoding="ascii")
    home = folder / "home"
    home.mkdir()
    subprocess.run(
        ["wine", "wineboot", "--init"],
        env={
            **os.environ,
            "WINEPREFIX": str(folder / "wine"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": _WITHOUT_WINDOW,
            "HOME": str(home),
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,  # Wine's services keep it open
        stderr=subprocess.DEVNULL,
        check=True,
        timeout=600,
    )
    # Wine links Desktop, Documents and other user folders to the home directory.
    for link in [path for path in (folder / "wine/drive_c/users").rglob("*") if path.is_symlink()]:
        link.unlink()
        link.mkdir()
