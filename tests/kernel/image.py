"""The file system and the kernel of the guests, made from Debian's packages.

Nothing is installed and nobody has to be root. The result stays in the user's cache folder until
Debian has newer packages.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from scripts.deletion import delete_tree, temporary_directory
from tests.support.system.process import run_tool

PACKAGES = (
    "linux-image-cloud-amd64",
    *("bash", "busybox-static", "coreutils", "dash", "grep", "iproute2", "mount", "sed", "udev"),
    *("e2fsprogs", "fio", "lvm2", "multipath-tools", "open-iscsi", "sg3-utils", "util-linux"),
)
# Only the packages' install scripts need these, and they don't run.
_UNUSED = re.compile(
    r"adduser|cpio|debconf|init-system-helpers|initramfs|klibc|libklibc|libperl|libpython|perl|"
    r"python|sysvinit|usrmerge"
)
_UNREAD = ("doc", "i18n", "info", "locale", "man")
_UNUSED_MODULES = ("sound", "drivers/gpu", "drivers/media", "drivers/net/*/*")
# The initial file system loads those that are not built into the kernel.
_MODULES_FOR_ROOT = ("virtio_pci", "virtio_blk", "crc32c_generic", "ext4", "overlay")
_SPARE_BYTES = 32 << 20


@dataclass(frozen=True)
class Variant:
    """What a guest has installed."""

    name: str
    packages: tuple[str, ...]


INITIATOR = Variant("guest", PACKAGES)
FILE_SERVER = Variant(
    "file-server",
    (
        "linux-image-amd64",  # the cloud kernel has no 9p
        *("base-files", "busybox-static", "coreutils", "dash", "e2fsprogs", "iproute2", "mount"),
        *("netbase", "nfs-kernel-server", "samba", "util-linux"),
    ),
)


@dataclass(frozen=True)
class Image:
    """What QEMU boots."""

    folder: Path

    @property
    def kernel(self):
        return self.folder / "kernel"

    @property
    def root(self):
        """An ext4 file system, which guests only read."""
        return self.folder / "root.ext4"

    @property
    def busybox(self):
        return self.folder / "busybox"

    @property
    def modules(self):
        """Return the modules that the root file system needs, in the order to load them."""
        return sorted((self.folder / "modules").iterdir())


def image(variant=INITIATOR):
    """Return the newest image, and build it first if necessary."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pyiscsi-target"
    folder = cache / f"{variant.name}-{_version(variant.packages)}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "guest.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            for old in cache.glob(f"{variant.name}-*"):
                delete_tree(old)
            with temporary_directory(dir=cache, prefix="building-") as building:
                _build(Path(building), variant.packages)
                (Path(building) / "image").rename(folder)
    return Image(folder)


def _version(packages):
    """Name the packages' versions, and how this file builds them."""
    known = run_tool(["apt-cache", "policy", *packages]).stdout
    versions = re.findall(r"^\S+:$|Candidate: .*", known, re.MULTILINE)
    if len(versions) != 2 * len(packages) or "Candidate: (none)" in versions:
        raise FileNotFoundError(f"apt-cache does not know all packages; apt-get update:\n{known}")
    text = "\n".join(versions) + Path(__file__).read_text(encoding="utf-8")
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _build(folder, packages):
    root, result = folder / "root", folder / "image"
    result.mkdir()
    _unpack(_download(folder / "packages", packages), root)

    (kernel,) = (root / "boot").glob("vmlinuz-*")
    kernel.rename(result / "kernel")
    shutil.copy(root / "usr/bin/busybox", result / "busybox")
    _copy_modules(root, kernel.name.removeprefix("vmlinuz-"), result)

    size = sum(path.lstat().st_size + 4096 for path in root.rglob("*")) + _SPARE_BYTES
    options = ["-q", "-t", "ext4", "-O", "^has_journal", "-E", "root_owner=0:0", "-d", root]
    run_tool(["mke2fs", *options, result / "root.ext4", f"{size // 1024}k"])


def _download(folder, requested):
    """Download the packages with all that they depend on, as if nothing were installed."""
    folder.mkdir()
    wanted = run_tool(
        [
            *("apt-get", "--simulate", "--no-install-recommends"),
            *("-o", "Dir::State::status=/dev/null", "install", *requested),
        ]
    ).stdout
    packages = re.findall(r"^Inst (\S+) \((\S+) ", wanted, re.MULTILINE)
    names = [f"{name}={version}" for name, version in packages if not _UNUSED.match(name)]
    as_user = ["-o", "APT::Sandbox::User=root"]  # or root is warned that _apt can't write here
    subprocess.run(["apt-get", "download", "-qq", *as_user, *names], cwd=folder, check=True)
    return sorted(folder.iterdir())


def _unpack(packages, root):
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    unread = [f"--exclude=./usr/share/{name}" for name in _UNREAD]
    unread += [f"--exclude=*/kernel/{name}" for name in _UNUSED_MODULES]
    for package in packages:
        with subprocess.Popen(
            ["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE
        ) as files:
            subprocess.run(
                ["tar", "-x", "--keep-directory-symlink", *unread, "-C", root],
                stdin=files.stdout,
                check=True,
            )
        assert files.returncode == 0, package


def _copy_modules(root, version, result):
    """Copy the modules of `_MODULES_FOR_ROOT`, after those that they need."""
    run_tool([result / "busybox", "depmod", "-b", root, version])
    modules = root / "lib/modules" / version
    needs = {}
    for line in (modules / "modules.dep").read_text(encoding="utf-8").splitlines():
        path, _, others = line.partition(":")
        needs[Path(path).stem] = [*reversed(others.split()), path]
    (result / "modules").mkdir()
    in_order = dict.fromkeys(path for name in _MODULES_FOR_ROOT for path in needs.get(name, ()))
    for number, path in enumerate(in_order):
        shutil.copy(modules / path, result / "modules" / f"{number:02}-{Path(path).name}")
