"""Small file systems that can be filled to any level, copied, and cut off from power."""

import contextlib
import ctypes
import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.system.power_cut import cut_power

MIB = 1 << 20
FILLER = "filler"

# exFAT has no holes, links or owners. XFS has reflinks, and cannot be smaller than 300 MiB.
# By default, ext4 would write back a file that is renamed without a sync.
_FILE_SYSTEMS = {
    "ext4": (256 * MIB, "mkfs.ext4 -q -m 0 -b 4096 -N 2048 -J size=4", "ext4", "noauto_da_alloc"),
    "xfs": (300 * MIB, "mkfs.xfs -q", "xfs", "nouuid"),
    "exfat": (192 * MIB, "mkfs.exfat", "exfat-fuse", "uid={user},gid={user},umask=077"),
}
TOOLS = ("mkfs.ext4", "mkfs.xfs", "mkfs.exfat", "mount.exfat-fuse", "unshare", "ip")

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Drive:
    path: Path
    kind: str
    user: int

    @property
    def medium(self) -> Path:
        """The file that holds the file system."""
        return self.path.with_suffix(".fs")

    def format(self) -> None:
        """Create and mount an empty file system."""
        size_bytes, make, *_ = _FILE_SYSTEMS[self.kind]
        self.medium.touch()
        os.truncate(self.medium, size_bytes)
        run(*make.split(), self.medium)
        self.mount()
        os.chown(self.path, self.user, self.user)

    def mount(self) -> None:
        *_, driver, options = _FILE_SYSTEMS[self.kind]
        self.path.mkdir(exist_ok=True)
        run(
            "mount",
            "-t",
            driver,
            "-o",
            f"loop,{options.format(user=self.user)}",
            self.medium,
            self.path,
        )

    def unmount(self) -> None:
        self.settle()
        run("umount", "--lazy", self.path)

    def swap(self, *, is_copy: bool = False) -> None:
        """Exchange the medium for a second one, which is empty at first, or a copy of this one."""
        self.unmount()
        other = self.medium.with_suffix(".other")
        if is_copy:
            run("cp", "--sparse=always", self.medium, other)
        removed = self.medium.rename(self.medium.with_suffix(".removed"))
        if other.exists():
            other.rename(self.medium)
            self.mount()
        else:
            self.format()
        removed.rename(other)

    @contextlib.contextmanager
    def unplugged(self) -> Iterator[None]:
        """Put an empty file system in its place, like the one that has the mount point."""
        self.unmount()
        away = self.medium.rename(self.medium.with_suffix(".away"))
        self.format()
        yield
        self.unmount()
        away.replace(self.medium)
        self.mount()

    def cut_power(self) -> None:
        """Lose what has not been synced. No file may be open. FUSE cannot simulate this."""
        if self.kind == "exfat" or not self.path.is_mount():
            return
        number = self.path.stat().st_dev
        link = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
        device, path = f"/dev/{link.resolve().name}".encode(), bytes(self.path)
        options = _FILE_SYSTEMS[self.kind][-1].encode()
        with open(device, "rb"):  # or the loop device would be detached
            cut_power(self.path)
            for _ in range(1000):  # the kernel may still be closing the files of a killed process
                if not _libc.umount(path):
                    break
                time.sleep(0.01)
            if _libc.mount(device, path, self.kind.encode(), 0, options):
                raise OSError(ctypes.get_errno(), f"cannot mount {self.path} again")

    @property
    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    @property
    def total_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_blocks * status.f_frsize

    @property
    def is_filled(self) -> bool:
        return (self.path / FILLER).exists()

    def fill(self, leave_bytes: int | None) -> None:
        """Let another program's file take all space but `leave_bytes`. None deletes that file."""
        filler = self.path / FILLER
        if leave_bytes is None:
            filler.unlink(missing_ok=True)
            self.settle()
            return
        self.settle()
        with contextlib.suppress(OSError), open(filler, "ab", buffering=0) as file:
            size_bytes = filler.stat().st_size
            wanted_bytes = max(0, size_bytes + self.free_bytes - max(leave_bytes, MIB // 4))
            if wanted_bytes < size_bytes or self.kind == "exfat":
                file.truncate(wanted_bytes)
            elif wanted_bytes:
                os.posix_fallocate(file.fileno(), 0, wanted_bytes)
            while not leave_bytes:
                file.write(bytes(4096))
        self.settle()

    def settle(self) -> None:
        """Make everything durable. The space of deleted files is then reported as free."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            _libc.syncfs(descriptor)
            os.fsync(descriptor)  # FUSE ignores syncfs
        finally:
            os.close(descriptor)


def run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr}")


@contextlib.contextmanager
def in_memory(path: Path) -> Iterator[None]:
    """Mount a tmpfs at a new directory. Afterwards, remove it with all mounts below it."""
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", path)
    try:
        yield
    finally:
        run("umount", "--lazy", path)
        path.rmdir()
