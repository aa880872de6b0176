"""Windows' own Python: this one on Windows, and that of the Windows package under Wine elsewhere.

The latter imports pyiscsi-target from this repository. It is cached, as is an empty Wine prefix.
"""

import os
import shutil
import subprocess
import sys
import zipfile
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PureWindowsPath

from scripts.bundling import cached
from scripts.deletion import delete_tree
from scripts.windows_zip.runtime import PYTHON, SITE_PACKAGES, runtime
from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool, tool

_LINKER = "x86_64-w64-mingw32-ld"
_TEST_LIBRARIES = ("pytest", "pytest-asyncio", "pytest-timeout")
_DLL_OVERRIDES = (
    "mscoree,mshtml,winemenubuilder.exe=",  # they would download, or write to the home directory
    "ucrtbase,vcruntime140,vcruntime140_1=n,b",  # prefer Microsoft's C library to Wine's
)
_REGISTRY = r"""REGEDIT4

[HKEY_LOCAL_MACHINE\System\CurrentControlSet\Control]
; Wine gives a service only 10 s to start, which is too short on a busy machine.
"ServicesPipeTimeout"="120000"
"""
# Rust's libraries take random numbers from this Windows 10 library, which Wine 8 lacks.
_RANDOM_NUMBERS = """\
LIBRARY bcryptprimitives.dll
EXPORTS
    ProcessPrng = advapi32.SystemFunction036
"""
_SITECUSTOMIZE = Path(__file__).with_name("wine_workarounds.py")


@dataclass(frozen=True)
class WindowsPython:
    command: list[str | Path] = field(default_factory=lambda: [sys.executable])
    environment: dict[str, str] = field(
        default_factory=lambda: {"PYTHONPATH": str(ROOT), "PYTHONUTF8": "1"}
    )

    @property
    def drive_c(self):
        """The directory that is `C:\\` under Wine."""
        return Path(self.environment["WINEPREFIX"], "drive_c")

    def path(self, path):
        """Return the Windows path, with its drive."""
        if os.name == "nt":
            return str(path)
        if Path(path).is_relative_to(self.drive_c):
            return str(PureWindowsPath("C:/", Path(path).relative_to(self.drive_c)))
        return str(PureWindowsPath(f"Z:{path}"))


@contextmanager
def windows_python(prefix):
    """Start Wine in a new prefix, and terminate all of its processes at the end."""
    if os.name == "nt":
        yield WindowsPython()
        return
    files = _wine_files()
    _copy_prefix(files / "prefix", prefix)
    # Compiling is much faster outside Wine.
    run_tool([runtime().host_python, "-m", "compileall", "-q", ROOT / "pyiscsi_target"])
    environment = {
        **_wine_environment(prefix),
        "PYTHONPATH": str(PureWindowsPath(f"Z:{ROOT}")),
        "PYTHONUTF8": "1",
        "PYTHONDONTWRITEBYTECODE": "",
    }
    # Wine shuts down with its last program, and takes seconds to boot again. This shell keeps it
    # running, and exits with this process even if that is killed. It also starts the desktop,
    # which would otherwise inherit a pipe from the first program with a window, and keep it open.
    with subprocess.Popen(
        ["wine", "cmd", "/k", "rundll32 user32,GetDesktopWindow & echo ready"],
        env={**os.environ, **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as shell:
        try:
            assert shell.stdout is not None
            assert b"ready" in shell.stdout.readline()
            yield WindowsPython(["wine", files / "python/python.exe"], environment)
        finally:
            _stop_wine(environment)


def unpack(archive, directory):
    """Unpack the Windows package, add the workarounds for Wine, and return its top directory."""
    with zipfile.ZipFile(archive) as opened:
        opened.extractall(directory)
    package = directory / archive.stem
    shutil.copytree(_wine_files() / "workarounds", package, dirs_exist_ok=True)
    (path_file,) = package.glob("python/*._pth")  # an earlier release may have another Python
    with path_file.open("a") as search_path:
        search_path.write("import site\n")
    return package


def windows_runtime():
    """Return the runtime of the Windows package. Building it takes half a minute."""
    tool("micromamba")
    return runtime()


def _wine_files():
    version = run_tool(["wine", "--version"]).stdout
    tool(_LINKER)
    built = windows_runtime()
    sources = [path.read_text(encoding="utf-8") for path in (Path(__file__), _SITECUSTOMIZE)]
    inputs = "".join([version, built.directory.name, *sources])
    return cached("wine", inputs, lambda directory: _build(built, directory))


def _wine_environment(prefix):
    overrides = ";".join(_DLL_OVERRIDES)
    return {"WINEPREFIX": str(prefix), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": overrides}


def _stop_wine(environment):
    run_tool(["wineserver", "--kill"], env=environment, check=False)  # fails if it has stopped
    run_tool(["wineserver", "--wait"], env=environment)


def _copy_prefix(template, prefix):
    """Copy a prefix, but only link the 700 MB of Wine's own files."""

    def copy(source, target):
        is_system_file = source.startswith(f"{template}/drive_c/windows/")
        (os.symlink if is_system_file else shutil.copy2)(source, target)

    shutil.copytree(template, prefix, symlinks=True, copy_function=copy, dirs_exist_ok=True)


def _build(built, directory):
    workarounds, exports = directory / "workarounds", directory / "random.def"
    (workarounds / SITE_PACKAGES).mkdir(parents=True)
    shutil.copyfile(_SITECUSTOMIZE, workarounds / SITE_PACKAGES / "sitecustomize.py")
    built.compile(workarounds)
    shutil.copyfile(built.conda / "ucrtbase.dll", workarounds / "python/ucrtbase.dll")
    exports.write_text(_RANDOM_NUMBERS, "ascii")
    run_tool([_LINKER, "-shared", "-o", workarounds / "python/bcryptprimitives.dll", exports])

    python, libraries = directory / "python", directory / "libraries"
    shutil.copytree(built.package / "python", python, copy_function=os.link)
    shutil.copytree(workarounds / "python", python, dirs_exist_ok=True)
    (python / f"{PYTHON}._pth").unlink()  # so that PYTHONPATH applies
    shutil.copytree(built.conda / "Lib/venv", python / "Lib/venv")
    built.install(_TEST_LIBRARIES, libraries)
    built.compile(libraries)
    for library in libraries.iterdir():
        if not (target := directory / SITE_PACKAGES / library.name).exists():
            library.rename(target)
    delete_tree(libraries)
    _create_prefix(directory / "prefix", home=directory)


def _create_prefix(prefix, home):
    environment = {**_wine_environment(prefix), "HOME": str(home)}
    (home / "settings.reg").write_text(_REGISTRY, "ascii")
    try:
        for command in ("wineboot --init", "winecfg /v win10", "regedit /s settings.reg"):
            subprocess.run(
                ["wine", *command.split()],
                cwd=home,
                env={**os.environ, **environment},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,  # Wine's services would keep a pipe open
                stderr=subprocess.DEVNULL,
                check=True,
                timeout=600,
            )
    finally:
        _stop_wine(environment)
    # Wine links Desktop, Documents and other user folders to the home directory.
    for link in [path for path in (prefix / "drive_c/users").rglob("*") if path.is_symlink()]:
        link.unlink()
        link.mkdir()
