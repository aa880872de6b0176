"""QEMU's initiator copies images in both directions, with each kind of session."""

import filecmp
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.servers.server import Server, Setup
from tests.support.storage.images import MIB, random_image
from tests.support.system.qemu import QemuDisk, by_options, compare, download, qemu_io, upload

SIZE = 48 * MIB
USER, SECRET = "tester", "secret-of-14-b"


@dataclass(frozen=True)
class Kind:
    """A kind of session: the settings of the target and of QEMU."""

    target: dict[str, Any]
    where: Callable[[Server], QemuDisk]
    chap: bool = False


def plain(server):
    return QemuDisk(server.url())


KINDS = {
    "plain": Kind({}, plain),
    "chap": Kind(
        {}, lambda server: QemuDisk(server.url(credentials=f"{USER}%{SECRET}")), chap=True
    ),
    "header-digest": Kind(
        {"header_digest": "required"}, lambda server: by_options(server, header_digest="crc32c")
    ),
    "chap-and-header-digest": Kind(
        {"header_digest": "required"},
        lambda server: by_options(server, user=USER, secret=SECRET, header_digest="crc32c"),
        chap=True,
    ),
    "r2t-for-everything": Kind(
        {
            "limits": {
                "initial_r2t": True,
                "immediate_data": False,
                "max_burst_length": 65536,
                "first_burst_length": 65536,
            }
        },
        plain,
    ),
    "small-segments": Kind({"limits": {"max_recv_data_segment_length": 8192}}, plain),
}


@pytest.fixture(params=KINDS)
def kind(request):
    return KINDS[request.param]


def disk(path, **more):
    return {"path": path, "size": SIZE, **more}


@pytest.fixture
def server(kind, serve, tmp_path):
    target = dict(kind.target)
    if kind.chap:
        secret = tmp_path / "secret"
        secret.write_text(SECRET, encoding="utf-8")
        secret.chmod(0o600)
        target["chap"] = {"user": USER, "secret_file": secret}
    return serve(Setup({"disk": disk(tmp_path / "disk.img")}, target=target))


@pytest.mark.exhaustive(after=3)
def test_image_round_trips_through_the_server(kind, server, tmp_path):
    image = random_image(tmp_path / "source.img", SIZE, holes=True)
    where = kind.where(server)
    upload(image, where)
    compare(image, where)
    download(where, tmp_path / "copy.img")
    assert filecmp.cmp(image, tmp_path / "copy.img", shallow=False)
    assert filecmp.cmp(image, tmp_path / "disk.img", shallow=False)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("kind", ["chap"], indirect=True)
@pytest.mark.parametrize("credentials", ["", f"{USER}%wrong-secret-12", f"nobody%{SECRET}"])
def test_wrong_credentials_fail_the_login(server, credentials):
    with pytest.raises(AssertionError, match=r"(?i)auth|login|target"):
        qemu_io(QemuDisk(server.url(credentials=credentials)), ["read 0 4k"])


BLOCK_SIZES = [512, 4096]


@pytest.mark.slow
@pytest.mark.parametrize("block_size", BLOCK_SIZES)
@pytest.mark.parametrize("write_cache", [True, False])
def test_written_patterns_are_read_back(serve, tmp_path, block_size, write_cache):
    # QEMU 7.2 requests the mapping of a thin disk in units of 512 bytes, and fails for 4096.
    thin = block_size == 512
    settings = disk(
        tmp_path / "disk.img", block_size=block_size, write_cache=write_cache, thin=thin
    )
    where = QemuDisk(serve(Setup({"disk": settings})).url())
    spans = [(0, "4k"), (4096 * 3, "60k"), (MIB - 4096, "2M"), (SIZE - MIB, "1M")]
    writes = [f"write -P {n + 1} {at} {length}" for n, (at, length) in enumerate(spans)]
    reads = [f"read -P {n + 1} {at} {length}" for n, (at, length) in enumerate(spans)]
    qemu_io(where, [*writes, "flush", *reads, f"read -P 0 {8 * MIB} 1M"])
    qemu_io(where, [f"write -f -P 9 {16 * MIB} 64k", f"read -P 9 {16 * MIB} 64k", *reads])


@pytest.mark.slow
def test_discard_and_zeroes_read_back_as_zeroes(serve, tmp_path):
    where = QemuDisk(serve(Setup({"disk": disk(tmp_path / "disk.img")})).url())
    qemu_io(where, ["write -P 5 0 8M", "flush"])
    allocated = (tmp_path / "disk.img").stat().st_blocks
    zeroed = [f"discard {MIB} 2M", f"write -z {4 * MIB} 1M", f"write -z -u {6 * MIB} 1M"]
    kept = ["read -P 5 0 1M", f"read -P 5 {3 * MIB} 1M", f"read -P 5 {7 * MIB} 1M"]
    gone = [f"read -P 0 {MIB} 2M", f"read -P 0 {4 * MIB} 1M", f"read -P 0 {6 * MIB} 1M"]
    qemu_io(where, [*zeroed, *kept, *gone], "--discard=unmap")
    assert (tmp_path / "disk.img").stat().st_blocks < allocated


@pytest.mark.slow
def test_two_initiators_write_concurrently_without_corruption(serve, tmp_path):
    setup = Setup({"one": disk(tmp_path / "one.img"), "two": disk(tmp_path / "two.img")})
    server = serve(setup)

    def work(number):
        """Each initiator has the odd or the even MiB of the first disk, in steps of 64 KiB."""
        spans = range(number * MIB, 16 * MIB, 2 * MIB)
        for at in spans:
            steps = range(at, at + MIB, 64 << 10)
            writes = [f"aio_write -P {number + 1} {step} 64k" for step in steps]
            qemu_io(
                QemuDisk(server.url(0)), [*writes, "aio_flush", f"read -P {number + 1} {at} 1M"]
            )
        qemu_io(QemuDisk(server.url(1)), [f"write -P {number + 1} {number * MIB} 1M"])

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, (0, 1)))
    for number in (0, 1):
        reads = [f"read -P {number + 1} {at} 1M" for at in range(number * MIB, 16 * MIB, 2 * MIB)]
        qemu_io(QemuDisk(server.url(0)), reads)
        qemu_io(QemuDisk(server.url(1)), [f"read -P {number + 1} {number * MIB} 1M"])
