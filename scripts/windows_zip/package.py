"""Combines the runtime and a wheel of pyiscsi-target into the zip."""

import shutil
import zipfile
from pathlib import Path

from scripts.bundling import BuildError, copy_wheel_licenses, write_checksum
from scripts.deletion import temporary_directory

from .runtime import SITE_PACKAGES, Runtime

# Explorer unpacks only to paths below 260 characters. This leaves 140 for the Downloads folder,
# the directory that Explorer names after the zip, and the zip's own top directory.
MAX_PATH_LENGTH = 120
_HYPER_V_SCRIPTS = Path("examples", "hyper-v")


def build_zip(runtime: Runtime, wheel: Path, directory: Path, *, level: int = 9) -> Path:
    """Write the zip and its checksum file into `directory`. `level` is that of the compression."""
    version = wheel.name.split("-")[1]
    name = f"pyiscsi-target-{version}-windows-x64"
    path = directory / f"{name}.zip"
    directory.mkdir(parents=True, exist_ok=True)
    with temporary_directory(dir=directory) as temporary:
        application, partial = Path(temporary, "application"), Path(temporary, path.name)
        _install(runtime, wheel, application)
        readme = Path(__file__).with_name("README.txt").read_text(encoding="ascii")
        (application / "README.txt").write_text(readme.format(version=version), newline="\r\n")
        checkout = Path(__file__).parents[2]
        shutil.copytree(checkout / _HYPER_V_SCRIPTS, application / _HYPER_V_SCRIPTS)
        files = {
            str(file.relative_to(top)): file
            for top in (runtime.package, application)
            for file in top.rglob("*")
            if file.is_file()
        }
        # The sender of notifications compiles the few modules of Apprise's dependencies whose
        # bytecode would have too long a path.
        for member in [*files]:
            if len(member) > MAX_PATH_LENGTH and "/oauthlib/" in member and member.endswith(".pyc"):
                del files[member]
        if len(longest := max(files, key=len)) > MAX_PATH_LENGTH:
            raise BuildError(f"Explorer could not unpack {longest}: the path is too long.")
        with zipfile.ZipFile(partial, "w", zipfile.ZIP_DEFLATED, compresslevel=level) as archive:
            for member, file in sorted(files.items()):
                archive.write(file, f"{name}/{member}")
        partial.replace(path)
    write_checksum(path)
    return path


def _install(runtime: Runtime, wheel: Path, application: Path) -> None:
    """Unpack the wheel, except for its man page and other files for Linux."""
    site_packages = application / SITE_PACKAGES
    with zipfile.ZipFile(wheel) as archive:
        members = [name for name in archive.namelist() if not name.split("/")[0].endswith(".data")]
        archive.extractall(site_packages, members)
    copy_wheel_licenses(site_packages, application / "licenses")
    runtime.compile(site_packages)
