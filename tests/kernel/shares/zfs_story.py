"""What happens to a server whose files are on ZFS. Like `stories`, this runs inside the guest."""

import asyncio
import gc
import os
import shutil
import struct
import subprocess
from pathlib import Path

from stories import Lab

from pyiscsi_target.client import cdbs
from pyiscsi_target.scsi.commands.extended_copy import BLOCKS, BY_DESIGNATOR, CSCD, HEADER, SEGMENT

MIB = 1 << 20
HALF = MIB // 512  # of the disk, in blocks
DISKS, BACKUPS = Path("/run/tank/disks"), Path("/run/tank/backups")
PARAMETERS = Path("/sys/module/zfs/parameters")


def shell(command):
    return subprocess.check_output(command, shell=True, text=True)


def create_pools():
    (PARAMETERS / "zfs_txg_timeout").write_text("600")  # changes stay pending
    for pool in ("tank", "other"):
        shell(f"truncate --size=128M /run/{pool}.img")
        shell(f"zpool create -o cachefile=none -m /run/{pool} {pool} /run/{pool}.img")
    shell("zfs create tank/disks && zfs create tank/backups")


def send(lab, cdb, data=b"", read_length=0):
    """Run a command, flush the disk, and return what the command has read."""

    async def run():
        async with lab.session() as session:
            await session.ready(0)
            found = await session.good("command", 0, cdb, data_out=data, read_length=read_length)
            await session.good("flush", 0, cdbs.synchronize_cache_10())
            return bytes(found)

    return asyncio.run(run())


def fill(lab):
    """Write the first half of the disk, and return its content."""
    data = os.urandom(MIB)
    send(lab, cdbs.write_16(0, HALF), data)
    return data


def read(lab, lba=0):
    return send(lab, cdbs.read_16(lba, HALF), read_length=MIB)


def leave_unmap_pending(lab):
    fill(lab)
    shell("zpool sync tank")
    ranges = struct.pack(">HH4xQI4x", 22, 16, 0, HALF)
    send(lab, struct.pack(">B6xHx", 0x42, len(ranges)), ranges)


def copy_to_second_half(lab):
    designators = send(lab, cdbs.inquiry(1024, 0x83), read_length=1024)[4:]
    while designators[1] != 3:  # the logical unit's NAA
        designators = designators[4 + designators[3] :]
    naa = designators[4 : 4 + designators[3]]
    disk = CSCD.pack(BY_DESIGNATOR, 0, 1, 3, len(naa), naa)
    segment = SEGMENT.pack(BLOCKS, 0, 24, 0, 0, HALF, 0, HALF)
    data = HEADER.pack(1, 0x10, len(disk), len(segment), 0) + disk + segment
    send(lab, struct.pack(">B9xI2x", 0x83, len(data)), data)


def cloned_bytes():
    return int(shell("zpool sync tank && zpool get -Hpo value bclonesaved tank"))


def snapshot(lab, name):
    lab.run("disk", "snapshot", name, "data")
    return (lab.directory / f"data@{name}.img").read_bytes()[:MIB]


def offloaded_copy():
    lab = Lab(DISKS)
    with lab.serving():
        before_bytes = cloned_bytes()
        data = fill(lab)
        shell("zpool sync tank")
        copy_to_second_half(lab)
        assert read(lab, HALF) == data
        after_bytes = cloned_bytes()
        leave_unmap_pending(lab)
        copy_to_second_half(lab)
        assert read(lab, HALF) == bytes(MIB), "the copy has stale data"
        assert after_bytes == before_bytes, "the copy was cloned"


def snapshot_after_unmap():
    lab = Lab(DISKS, "data.img")
    with lab.serving():
        leave_unmap_pending(lab)
        assert snapshot(lab, "one") == bytes(MIB), "the snapshot has stale data"


def snapshot_after_write(shared_bytes=MIB):
    lab = Lab(DISKS, "data.img")
    with lab.serving():
        before_bytes = cloned_bytes()
        data = fill(lab)
        assert snapshot(lab, "one") == data
        assert cloned_bytes() - before_bytes == shared_bytes
        fill(lab)
        lab.run("disk", "restore", "one", "data")
        assert read(lab) == data


def snapshots_without_reflinks():
    for name in ("zfs_dmu_offset_next_sync", "zfs_bclone_enabled"):
        (PARAMETERS / name).write_text("0")
        try:
            snapshot_after_unmap()
            snapshot_after_write(shared_bytes=0)
        finally:
            (PARAMETERS / name).write_text("1")


def incremental_backups():
    lab, destination = Lab(DISKS, "data.img"), BACKUPS / "incremental"
    with lab.serving():
        fill(lab)
        lab.run("backup", destination)
        leave_unmap_pending(lab)
        for _ in range(2):  # the second one clones the hole that the first has punched
            lab.run("backup", destination)
        fill(lab)
        lab.run("backups", "restore", destination, "data")
        assert read(lab) == bytes(MIB)
        lab.run("backups", "verify", destination)


def backup_in_full_pool():
    lab = Lab(DISKS, "data.img")
    with lab.serving():
        fill(lab)
        shell("zpool sync tank")
        (DISKS / "ballast").write_bytes(os.urandom(shutil.disk_usage(DISKS).free - 4 * MIB))
        shell("zpool sync tank && zfs set quota=4M other")
        assert "must stay free" in lab.run("backup", BACKUPS / "full", status=1)
        lab.run("backup", "/run/other/backups")


STEPS = (
    offloaded_copy,
    snapshot_after_unmap,
    snapshot_after_write,
    snapshots_without_reflinks,
    incremental_backups,
    backup_in_full_pool,
)

if __name__ == "__main__":
    gc.disable()  # this saves time
    create_pools()
    for step in STEPS:
        step()
