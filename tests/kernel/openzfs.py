"""Builds Debian's OpenZFS for the kernel of the file-server guest, in about ten minutes of CPU.

Nothing is installed, and no module is loaded on this machine. The result is cached with the guest's
image, so a new kernel also gets new modules.
"""

import os
import platform
import re
import shutil
import subprocess
from pathlib import Path

from scripts.deletion import temporary_directory
from tests.kernel.image import FILE_SERVER, image
from tests.support.system.process import run_tool, tool

BUILD_TIMEOUT_S = 3600


def openzfs():
    """Return a directory with spl.ko, zfs.ko and the unpacked packages of `zfs` and `zpool`."""
    result = image(FILE_SERVER).folder / "openzfs"
    if not result.exists():
        with temporary_directory(dir=result.parent, prefix="building-") as building:
            _build(Path(building)).rename(result)
    return result


def _build(folder):
    sources, result = folder / "sources", folder / "result"
    [headers] = _dependencies("linux-headers-amd64", "linux-headers")
    _unpack([headers, *_dependencies(headers, "linux-headers|linux-kbuild")], sources)
    backports = _backports(folder / "apt")
    _unpack(["zfs-dkms"], sources, backports)
    libraries = _dependencies("zfsutils-linux", r"lib\w+linux\b", backports)
    _unpack(["zfsutils-linux", *libraries], result, backports)

    kernel = sources / "usr/src" / headers
    [common] = kernel.parent.glob("linux-headers-*-common")
    [zfs] = kernel.parent.glob("zfs-*")
    _edit(kernel / "Makefile", " /usr/src", f" {kernel.parent}")
    _edit(kernel / "include/config/auto.conf", "CONFIG_DEBUG_INFO.*", "")  # for a faster build
    options = ["--with-config=kernel", f"--with-linux={common}", f"--with-linux-obj={kernel}"]
    subprocess.run(["./configure", "--disable-dependency-tracking", *options], cwd=zfs, check=True)
    subprocess.run([tool("make"), f"-j{os.cpu_count()}"], cwd=zfs / "module", check=True)
    for name in ("spl.ko", "zfs.ko"):
        shutil.copy(zfs / "module" / name, result)
    return result


def _backports(folder):
    """Return APT's options for a private index of the backports, whose ZFS can clone blocks."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", f"Codename: {release}"]
    mirror = run_tool(query).stdout.split()[0]
    (folder / "lists/partial").mkdir(parents=True)
    (folder / "sources.list").write_text(f"deb {mirror} {release}-backports contrib\n")
    options = [
        *("-o", f"Dir::Etc::SourceList={folder}/sources.list", "-o", "Dir::Etc::SourceParts=-"),
        *("-o", f"Dir::State::Lists={folder}/lists", "-o", f"Dir::Cache={folder}"),
    ]
    _apt_get([*options, "update"], folder)
    return options


def _dependencies(package, prefix_pattern, options=()):
    listed = run_tool(["apt-cache", *options, "depends", package]).stdout
    return re.findall(rf"Depends: ((?:{prefix_pattern})\S*)", listed)


def _unpack(packages, folder, options=()):
    folder.mkdir(exist_ok=True)
    _apt_get([*options, "download", *packages], folder)
    for package in folder.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, folder], check=True)
        package.unlink()


def _apt_get(arguments, folder):
    as_user = ["-o", "APT::Sandbox::User=root"]  # or root is warned that _apt can't write here
    subprocess.run(["apt-get", "-qq", *as_user, *arguments], cwd=folder, check=True)


def _edit(file, pattern, replacement):
    file.write_text(re.sub(pattern, replacement, file.read_text()))
