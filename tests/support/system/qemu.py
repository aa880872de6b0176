"""Run qemu-img and qemu-io with a disk of a target.

A URL can have a user and a secret, but no header digest. For that, QEMU 7.2 needs blockdev options.
"""

import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers.server import TARGET, Server
from tests.support.system.process import run_tool, tool

_PROMPT = b"qemu-io> "
_WRITTEN_BLOCKS = 1024  # of 4 KiB, which `writing` overwrites in turn


@dataclass(frozen=True)
class QemuDisk:
    """A disk for QEMU's tools: a file name, a URL, or blockdev options with their objects."""

    name: str
    is_options: bool = False
    objects: tuple[str, ...] = ()

    @property
    def object_arguments(self) -> list[str]:
        return [part for definition in self.objects for part in ("--object", definition)]

    @property
    def source(self) -> list[str]:
        kind = ["--image-opts"] if self.is_options else ["-f", "raw"]
        return [*self.object_arguments, *kind, self.name]


def by_options(
    server: Server, lun: int = 0, *, user: str = "", secret: str = "", **options: str
) -> QemuDisk:
    """Return blockdev options for a LUN. `options` are those of QEMU's iscsi driver."""
    fixed = {
        "driver": "raw",
        "file.driver": "iscsi",
        "file.transport": "tcp",
        "file.portal": server.portal,
        "file.target": TARGET,
        "file.lun": str(lun),
    }
    more = {f"file.{key.replace('_', '-')}": value for key, value in options.items()}
    objects: tuple[str, ...] = ()
    if user:
        more |= {"file.user": user, "file.password-secret": "chap"}
        objects = (f"secret,id=chap,data={secret}",)
    text = ",".join(f"{key}={value}" for key, value in (fixed | more).items())
    return QemuDisk(text, is_options=True, objects=objects)


def qemu_io(where: QemuDisk, commands: Sequence[str], *options: str, timeout_s: float = 60) -> str:
    """Run commands in one session. Raises if a pattern does not match."""
    arguments = [part for command in commands for part in ("-c", command)]
    done = run_tool(["qemu-io", *options, *arguments, *where.source], timeout_s=timeout_s)
    assert "Pattern verification failed" not in done.stdout, done.stdout
    return done.stdout


@contextmanager
def writing(url: str, *, within: Sequence[str] = ()) -> Iterator[None]:
    """Write with FUA before, during and after the block, and then verify the data.

    One qemu-io does all of this, so it must reconnect if the server restarts. It needs a disk of
    at least 4 MiB. `within` is the start of its command, such as `nsenter` with its options.
    """
    command = [*within, tool("qemu-io"), "-f", "raw", url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    patterns: dict[int, int] = {}  # by offset
    is_over = threading.Event()

    def response() -> str:
        output = b""
        while not output.endswith(_PROMPT):
            part = qemu.stdout.read(4096)
            assert part, f"qemu-io has exited: {output!r}"
            output += part
        return output.decode()

    def transfer(verb: str, offset: int) -> None:
        qemu.stdin.write(f"{verb} -P {patterns[offset]} {offset} 4k\n".encode())
        output = response()
        assert "4096/4096 bytes" in output, output
        assert "Pattern verification failed" not in output, output

    def write(number: int) -> None:
        offset = number % _WRITTEN_BLOCKS * 4096
        patterns[offset] = number % 255 + 1
        transfer("write -f", offset)

    def keep_writing() -> None:
        number = 1
        while not is_over.wait(0.02):
            write(number)
            number += 1
        write(number)
        for offset in patterns:
            transfer("read", offset)

    with subprocess.Popen(command, bufsize=0, **pipes) as qemu, ThreadPoolExecutor() as pool:
        try:
            response()
            write(0)
            writer = pool.submit(keep_writing)
            yield
            is_over.set()
            writer.result()
        finally:
            is_over.set()
            qemu.kill()  # it would try to reconnect forever


def upload(image: Path, where: QemuDisk) -> None:
    """Write a raw file to the disk."""
    local = f"driver=raw,file.driver=file,file.filename={image}"
    target = ["--target-image-opts"] if where.is_options else ["-O", "raw"]
    objects = where.object_arguments
    run_tool(["qemu-img", "convert", *objects, "-n", "--image-opts", *target, local, where.name])


def download(where: QemuDisk, image: Path) -> None:
    """Read the disk into a new raw file."""
    run_tool(["qemu-img", "convert", *where.source, "-O", "raw", image])


def compare(image: Path, where: QemuDisk) -> None:
    """Check that the disk and the raw file have the same content."""
    if where.is_options:
        local = f"driver=raw,file.driver=file,file.filename={image}"
        names = ["--image-opts", local, where.name]
    else:
        names = ["-f", "raw", "-F", "raw", str(image), where.name]
    run_tool(["qemu-img", "compare", *where.object_arguments, *names])
