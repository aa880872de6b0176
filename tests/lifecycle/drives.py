"""Small file systems that can be filled to any level."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
FILLER = "filler"

# exFAT has no holes, links or owners. XFS has reflinks, and cannot be smaller than 300 MiB.
_FILE_SYSTEMS = {
    "ext4": (128 * MIB, "mkfs.ext4 -q -m 0 -b 4096 -J size=4", "ext4", "loop"),
    "xfs": (300 * MIB, "mkfs.xfs -q", "xfs", "loop"),
    "exfat": (192 * MIB, "mkfs.exfat", "exfat-fuse", "loop,uid={user},gid={user},umask=077"),
}
TOOLS = ("mkfs.ext4", "mkfs.xfs", "mkfs.exfat", "mount.exfat-fuse", "unshare", "ip")


@dataclass(frozen=True)
class Drive:
    path: Path
    kind: str

    @property
    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    @property
    def total_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_blocks * status.f_frsize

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
        """Wait until the space of deleted files is reported as free."""
        run("sync", "--file-system", self.path)


def run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr}")


@contextlib.contextmanager
def mounted(path: Path, *arguments: str | Path) -> Iterator[None]:
    path.mkdir()
    run("mount", *arguments, path)
    try:
        yield
    finally:
        run("umount", "--lazy", path)
        path.rmdir()


@contextlib.contextmanager
def new_drive(path: Path, kind: str, user: int) -> Iterator[Drive]:
    """Mount an empty file system that belongs to `user`."""
    size_bytes, make, driver, options = _FILE_SYSTEMS[kind]
    image = path.with_suffix(".fs")
    image.touch()
    os.truncate(image, size_bytes)
    run(*make.split(), image)
    with mounted(path, "-t", driver, "-o", options.format(user=user), image):
        os.chown(path, user, user)
        yield Drive(path, kind)
