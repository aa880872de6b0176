"""`backups restore` brings one disk back, even while the server runs."""

import asyncio
import socket

import pytest

from pyiscsi_target.admin.control import ask, asking
from pyiscsi_target.client import cdbs
from tests.support.storage.backups import SIZE, Lab, flip_bit, read_image, run
from tests.support.storage.images import MIB

MEDIUM_MAY_HAVE_CHANGED = (0x28, 0x00)


@pytest.fixture
def lab(tmp_path):
    lab = Lab(tmp_path)
    lab.back_up("--format", "vhdx")
    return lab


def restore(lab, *options, status=0):
    return run("backups", "restore", lab.config, lab.destination, "a", *options, status=status)


def served(lab):
    async def read():
        async with lab.session() as session:
            await session.ready(0)
            return await session.read(0, 0, (await session.capacity(0)).block_count)

    return asyncio.run(read())


def test_a_disk_in_use_needs_force_and_keeps_its_reservation(lab):
    expected = lab.disks["a"].copy()

    async def host():
        async with lab.session() as session:
            await session.ready(0)
            for action, keys in ((0, (0, 7)), (1, (7, 0))):  # REGISTER, RESERVE
                parameters = b"".join(key.to_bytes(8) for key in (*keys, 0))
                cdb = cdbs.persistent_reserve_out(action, 1, 24)
                await session.good("PERSISTENT RESERVE OUT", 0, cdb, data_out=parameters)
            await session.write(0, MIB // 512, b"new." * 128)
            before = ask(lab.state_dir, "reservations"), await session.vital_product_data(0, 0x83)
            for options in (("--dry-run",), ()):
                assert "has reserved it" in await asyncio.to_thread(
                    restore, lab, *options, status=1
                )
            await asyncio.to_thread(restore, lab, "--force")
            assert MEDIUM_MAY_HAVE_CHANGED in await session.ready(0)
            assert await session.read(0, 0, SIZE // 512) == expected
            after = ask(lab.state_dir, "reservations"), await session.vital_product_data(0, 0x83)
            assert after == before

    with lab.serving():
        lab.write("b", 0, b"kept" * 128)
        asyncio.run(host())
        lab.back_up()
    assert lab.restored() == lab.disks


@pytest.mark.slow
def test_without_a_server_the_size_is_restored_too(lab):
    run("disk", "resize", "a", "8MiB", "--config", lab.config)
    (lab.directory / "a.img").write_bytes(b"x" * 8 * MIB)
    restore(lab)
    assert read_image(lab.directory / "a.img") == lab.disks["a"]


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True])
def test_a_deleted_image_is_recreated(lab, is_open):
    if not is_open:
        (lab.directory / "a.img").unlink()
    with lab.serving():
        (lab.directory / "a.img").unlink(missing_ok=True)
        restore(lab)
        assert served(lab) == lab.disks["a"]
        lab.write("a", 0, b"new." * 128)
    assert read_image(lab.directory / "a.img") == lab.disks["a"]


def test_a_damaged_copy_is_restored_only_on_request(lab):
    flip_bit(lab.backups()[0] / "config.disks" / "a.vhdx.sums", 20)
    (lab.directory / "a.img").write_bytes(bytes(SIZE))
    assert "use --damaged" in restore(lab, status=1)
    assert not any(read_image(lab.directory / "a.img"))
    restore(lab, "--damaged", status=1)
    assert read_image(lab.directory / "a.img") == lab.disks["a"]


def test_hosts_never_see_a_partly_restored_disk(lab):
    def is_ready():
        async def test():
            async with lab.session() as session:
                results = [await session.execute(0, cdbs.test_unit_ready()) for _ in range(3)]
                return results[-1].status == 0

        return asyncio.run(test())

    with lab.serving():
        with asking(lab.state_dir, "restore_disk", disk="a", size_bytes=SIZE) as (_, incoming):
            assert not is_ready()
            incoming._connection.shutdown(socket.SHUT_WR)
            assert b"interrupted" in incoming.line()
        assert not is_ready()
    with lab.serving():
        assert not is_ready()
        restore(lab)
        assert served(lab) == lab.disks["a"]


def test_a_disk_of_another_server_needs_force(lab, tmp_path):
    (tmp_path / "other").mkdir()
    other = Lab(tmp_path / "other")
    other.back_up()
    other.destination = lab.destination
    assert "another WWN" in restore(other, status=1)
    restore(other, "--force")
