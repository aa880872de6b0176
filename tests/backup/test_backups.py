"""A backup is the server at one instant, or it is not there."""

import random
import stat
from typing import Any

import pytest

from pyiscsi_target.backup.folder import CONTENTS, InUse, backups_in, one_at_a_time, remove_old
from pyiscsi_target.backup.point_in_time import PointInTimeLost
from pyiscsi_target.backup.restoring import Restore, restore
from pyiscsi_target.backup.writing import write_backup
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.identities import seeds_of
from pyiscsi_target.state.store import StateReader
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.util.errors import ExpectedError
from tests.support.servers.live import MIB
from tests.support.storage.point_in_time import MemoryInstant
from tests.support.system.small_file_system import fill_up, small_file_system

CONFIG = """\
[server]
portals = ["127.0.0.1:0"]
state_dir = "/var/lib/lab"
ceph_user = "iscsi"

# The quorum
[disks.quorum]
path = "delay:1ms:images/quorum.vhdx"  # small
size = "1 GiB"
max_iops = 100

[disks.data]
path = "/dev/vg0/data"
serial = "S1"

[disks.scratch]
path = "ram:"
size = "1 MiB"

[targets."iqn.2026-11.lab.example:cluster"]
luns = { 0 = "quorum", 1 = "data", 2 = "scratch" }
initiators = ["*"]
chap = { user = "hosts", secret_file = "../keys/hosts" }
mutual_chap = { user = "target", secret_file = "keys/hosts" }
"""
SEEDS = {"quorum": f"{1:016x}", "data": f"{2:016x}"}


def content(seed, size_bytes=5 * MIB):
    """Data and holes, neither of them at the borders of blocks."""
    data, source = bytearray(size_bytes), random.Random(seed)
    for start in (0, 70_000, 2 * MIB - 8192, size_bytes - 512):
        part = source.randbytes(min(16384, size_bytes - start))
        data[start : start + len(part)] = part
    return bytes(data)


DISKS = {"quorum": content(1), "data": content(2)}


@pytest.fixture
def config(tmp_path):
    """A config whose files are all over the place."""
    for number, folder in enumerate((tmp_path / "keys", tmp_path / "lab" / "keys")):
        folder.mkdir(parents=True)
        (folder / "hosts").write_text(f"secret-of-hosts-{number}")
        (folder / "hosts").chmod(0o600)
    path = tmp_path / "lab" / "lab.toml"
    path.write_text(CONFIG, encoding="utf-8")
    return path


def instant(contents=DISKS, **options):
    more = {"vendor": "V", "product": "P", "serial": "S", "format": "vhdx", "served_bytes": 1}
    entries = {name: {"seed": seed, **more} for name, seed in SEEDS.items()}
    state: dict[str, Any] = {"identities": {"disks": entries}}
    return MemoryInstant(contents, state, **options)


def back_up(folder, config, now):
    with one_at_a_time(folder):
        return write_backup(folder, config, load_config(config), now, lambda done, total: None)


def restored(folder, into, **options):
    """Which backup it was, and what was told."""
    told: list[str] = []
    wanted = Restore(into, **options)
    backup = restore(folder, wanted, lambda level, text: told.append(text), lambda *_: None)
    return backup, "\n".join(told)


def images(folder):
    return {path.stem: path.read_bytes() for path in (folder / "config.disks").iterdir()}


def test_a_restored_server_is_the_same_for_hosts(config, tmp_path):
    new = back_up(tmp_path / "backups", config, instant(block_size=4096))
    modes = {stat.S_IMODE(one.stat().st_mode) for one in (new.path, *new.path.rglob("*"))}
    assert modes == {0o700, 0o600}
    assert restored(tmp_path / "backups", tmp_path / "new") == (new.path, "")
    assert images(tmp_path / "new") == DISKS
    before, after = load_config(config), load_config(tmp_path / "new" / "config.toml")
    for name in DISKS:
        disk = after.disks[name]
        assert (disk.block_size, disk.size_bytes) == (4096, None)
    assert after.disks["quorum"].path.startswith("delay:1ms:")
    assert after.disks["scratch"] == before.disks["scratch"]
    (target,), (old,) = after.targets.values(), before.targets.values()
    assert target.luns == old.luns
    assert [chap.secret.reveal() for chap in (*target.chap, target.mutual_chap) if chap] == [
        b"secret-of-hosts-0",
        b"secret-of-hosts-1",
    ]
    state = StateReader(after.server.state_dir)
    assert seeds_of(state) == SEEDS
    entry = (state.load("identities") or {})["disks"]["quorum"]
    assert (entry["format"], entry["size_bytes"]) == ("raw", 5 * MIB)
    assert "served_bytes" not in entry
    assert "# The quorum\n[disks.quorum]" in (tmp_path / "new" / "config.toml").read_text()


def test_a_copy_can_run_beside_the_old_server(config, tmp_path):
    back_up(tmp_path / "backups", config, instant())
    restored(tmp_path / "backups", tmp_path / "copy", as_copy=True)
    copy = load_config(tmp_path / "copy" / "config.toml")
    assert [*copy.targets] == ["iqn.2026-11.lab.example:cluster-copy"]
    assert copy.disks["data"].serial is None
    assert not copy.server.state_dir.exists()  # so all identities are new
    assert {portal.port for portal in copy.server.portals} == {3261}
    assert images(tmp_path / "copy") == DISKS


def test_the_next_backup_shares_what_has_not_changed(config, tmp_path):
    """Also with a damaged last one: its damage does not come along."""
    later = bytearray(DISKS["data"])
    later[70_000:70_003] = b"new"
    later[2 * MIB - 8192 : 2 * MIB + 8192] = bytes(16384)  # freed
    later[3 * MIB : 3 * MIB + 4096] = b"x" * 4096
    with small_file_system(tmp_path, "xfs") as mounted:
        folder = mounted / "backups"
        first = back_up(folder, config, instant())
        assert not first.shares
        with open(first.path / "config.disks" / "quorum.img", "r+b") as file:
            file.seek(4 * MIB)
            file.write(b"damage")
        second = back_up(folder, config, instant({**DISKS, "data": bytes(later)}))
        assert second.shares
        assert second.written_bytes == 2 * 4096
        assert images(second.path) == {**DISKS, "data": bytes(later)}
        backup, told = restored(folder, tmp_path / "new")
        assert (backup, told) == (second.path, "")
        with pytest.raises(ExpectedError, match=r"is damaged: config.disks/quorum.img"):
            restored(first.path, tmp_path / "old")
        assert not (tmp_path / "old" / "config.toml").exists()


def test_a_backup_that_fails_leaves_nothing(config, tmp_path):
    folder = tmp_path / "backups"
    with pytest.raises(PointInTimeLost):
        back_up(folder, config, instant(lost_after=3))
    assert backups_in(folder) == []
    with small_file_system(tmp_path) as mounted:
        good = back_up(mounted, config, instant())
        fill_up(mounted)
        with pytest.raises(StorageError) as caught:
            back_up(mounted, config, instant())
        assert caught.value.fault is StorageFault.OUT_OF_SPACE
        assert backups_in(mounted) == [good.path]
        assert {one.name for one in mounted.iterdir() if one.is_dir()} <= {
            good.path.name,
            "lost+found",
        }


def test_the_newest_good_backup_is_restored(config, tmp_path):
    folder = tmp_path / "backups"
    made = [back_up(folder, config, instant()).path for _ in range(4)]
    assert backups_in(folder) == made[::-1]
    (made[3] / CONTENTS).write_text("{}")
    with open(made[2] / "config.disks" / "data.img", "r+b") as file:
        file.write(b"damage")
    backup, told = restored(folder, tmp_path / "new")
    assert backup == made[1]
    assert f"{made[3]}: is damaged" in told
    assert f"{made[2]}: is damaged" in told
    assert images(tmp_path / "new") == DISKS


def test_a_backup_without_a_disk_is_restored_only_if_it_is_chosen(config, tmp_path):
    whole = back_up(tmp_path / "backups", config, instant()).path
    gone = instant({"data": DISKS["data"]}, not_ready={"quorum": "no such file"})
    part = back_up(tmp_path / "backups", config, gone).path
    backup, told = restored(tmp_path / "backups", tmp_path / "new")
    assert backup == whole
    assert f"{part}: has no content of quorum" in told
    restored(part, tmp_path / "chosen")
    assert [*images(tmp_path / "chosen")] == ["data"]


def test_old_backups_are_removed(config, tmp_path):
    folder = tmp_path / "backups"
    made = [back_up(folder, config, instant()).path for _ in range(3)]
    with one_at_a_time(folder):
        assert remove_old(folder, 2) == made[:1]
    assert backups_in(folder) == [made[2], made[1]]


def test_one_backup_at_a_time(config, tmp_path):
    with one_at_a_time(tmp_path / "backups"), pytest.raises(InUse, match="another command"):
        back_up(tmp_path / "backups", config, instant())


def test_a_folder_has_the_backups_of_one_server(config, tmp_path):
    """Or the newest one could be that of the other."""
    back_up(tmp_path / "backups", config, instant())
    moved = config.rename(config.with_name("moved.toml"))
    back_up(tmp_path / "backups", moved, instant())
    other = MemoryInstant(DISKS, {"identities": {"disks": {"data": {"seed": "3"}}}})
    with pytest.raises(StorageError, match="backups of another server, with the config"):
        back_up(tmp_path / "backups", moved.rename(config), other)


def test_nothing_is_overwritten(config, tmp_path):
    back_up(tmp_path / "backups", config, instant())
    new = tmp_path / "new"
    restored(tmp_path / "backups", new)
    (new / "config.disks" / "data.img").write_bytes(b"precious")
    with pytest.raises(StorageError, match=r"config.toml: exists already"):
        restored(tmp_path / "backups", new)
    _, told = restored(tmp_path / "backups", new, replaces=True)
    assert f"{new / 'config.replaced'}: " in told
    assert (new / "config.replaced" / "config.disks" / "data.img").read_bytes() == b"precious"
    assert images(new) == DISKS


def test_another_machine_has_other_addresses(config, tmp_path):
    text = config.read_text().replace('"127.0.0.1:0"', '"192.0.2.9:3270"')
    config.write_text(text.replace("ceph_user", 'advertise = ["192.0.2.8:3270"]\nceph_user'))
    back_up(tmp_path / "backups", config, instant())
    _, told = restored(tmp_path / "backups", tmp_path / "new")
    assert "192.0.2.9:3270" in told
    server = load_config(tmp_path / "new" / "config.toml").server
    assert [*map(str, server.portals)] == ["0.0.0.0:3270", "[::]:3270"]
    assert not server.advertise
    restored(tmp_path / "backups", tmp_path / "chosen", portals=["127.0.0.1:3271"])
    server = load_config(tmp_path / "chosen" / "config.toml").server
    assert [*map(str, server.portals)] == ["127.0.0.1:3271"]
