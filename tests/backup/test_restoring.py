"""Hosts see a restored server as the original, and a restore never destroys anything."""

import asyncio
import json
import stat
from pathlib import Path
from typing import Any

import pytest

from pyiscsi_target.backup.output_file import FileSystem
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.identity.document import seeds_of
from pyiscsi_target.state.store import StateReader, StateStore
from pyiscsi_target.storage.create import ImageKind, NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhd.fixed import FixedVhd
from pyiscsi_target.storage.vhdx.disk import VhdxDisk
from pyiscsi_target.util.files import FileInUse
from tests.support.storage.backups import Lab, content, flip_bit, images_in, run
from tests.support.storage.images import GIB, MIB
from tests.support.system.small_file_system import small_file_system

CONFIG = """\
[server]
portals = ["127.0.0.1:3260"]
state_dir = "../lab/state"
ceph_user = "iscsi"

# The quorum
[disks.a]
path = "delay:1ms:a.img"  # small
max_iops = 100
physical_block_size = 512

[disks.b]
path = "b.img"
serial = "S1"

[disks.scratch]
path = "ram:"
size = "1 MiB"

[targets."iqn.2026-11.lab.example:cluster"]
luns = { 0 = "a", 1 = "b", 2 = "scratch" }
initiators = ["*"]
chap = { user = "hosts", secret_file = "../keys/hosts" }
mutual_chap = { user = "target", secret_file = "keys/hosts" }
"""


@pytest.fixture
def lab(tmp_path):
    """A config whose files are scattered."""
    lab = Lab(tmp_path)
    for number, folder in enumerate((tmp_path / "keys", lab.directory / "keys")):
        folder.mkdir()
        (folder / "hosts").write_text(f"secret-of-hosts-{number}")
        (folder / "hosts").chmod(0o600)
    lab.config.write_text(CONFIG, encoding="utf-8")
    return lab


@pytest.mark.slow
def test_a_restored_server_has_the_same_config_and_identities(lab):
    store = StateStore(lab.state_dir)
    store.save("place", {"state_dir": str(lab.state_dir), "machine": []})
    store.close()
    lab.back_up()
    (backup,) = lab.backups()
    modes = {one.suffix: stat.S_IMODE(one.stat().st_mode) for one in backup.rglob("*.*")}
    assert (modes[".img"], modes[".toml"], modes[".disks"]) == (0o400, 0o600, 0o700)
    assert lab.restored() == lab.disks
    before, after = load_config(lab.config), load_config(lab.into / "config.toml")
    assert after.disks["a"].path.startswith("delay:1ms:")
    assert after.disks["a"].physical_block_size == 512
    assert after.disks["scratch"] == before.disks["scratch"]
    (target,), (old,) = after.targets.values(), before.targets.values()
    assert target.luns == old.luns
    secrets = [chap.secret.reveal() for chap in (*target.chap, target.mutual_chap) if chap]
    assert secrets == [b"secret-of-hosts-0", b"secret-of-hosts-1"]
    state = StateReader(after.server.state_dir)
    assert seeds_of(state) == seeds_of(StateReader(lab.state_dir))
    assert state.load("place") is None  # or the log would suggest `new-identity`
    assert "# The quorum\n[disks.a]" in (lab.into / "config.toml").read_text()


def test_restore_warns_of_a_program_an_absent_destination_and_a_surviving_image(lab, tmp_path):
    absent = tmp_path / "usb"
    text = CONFIG.replace("[server]\n", '[server]\non_problem = ["/bin/page-me"]\n')
    lab.config.write_text(
        f'{text}[backup_jobs.weekly]\ndestination = "{absent}"\n', encoding="utf-8"
    )
    lab.back_up()
    output = run("restore", lab.destination, lab.directory, "--force", "--dry-run")
    assert "/bin/page-me" in output
    assert f"{absent} has no backups now" in output
    assert f'{lab.directory / "b.img"} may have newer data of disk "b"' in output


def test_a_copy_has_new_identities_and_stays_on_loopback(lab):
    lab.back_up()
    assert lab.restored("--as-copy") == lab.disks
    copy = load_config(lab.into / "config.toml")
    assert [*copy.targets] == ["iqn.2026-11.lab.example:cluster-copy"]
    assert copy.disks["b"].serial is None
    assert not copy.server.state_dir.exists()
    assert [*map(str, copy.server.portals)] == ["127.0.0.1:3261"]


@pytest.mark.slow
def test_restore_on_another_machine_replaces_the_addresses(lab):
    text = CONFIG.replace('"127.0.0.1:3260"', '"192.0.2.9:3270"')
    lab.config.write_text(text.replace("ceph_user", 'advertise = ["192.0.2.8:3270"]\nceph_user'))
    lab.back_up()
    for options, portals in (
        ((), ["0.0.0.0:3270", "[::]:3270"]),
        (("--portal", "127.0.0.1:3271"), ["127.0.0.1:3271"]),
        (("--as-copy",), ["127.0.0.1:3261"]),
    ):
        lab.restored(*options)
        server = load_config(lab.into / "config.toml").server
        assert ([*map(str, server.portals)], server.advertise) == (portals, ())


def test_restore_overwrites_nothing_and_force_moves_files_aside(lab):
    lab.back_up()
    lab.restored()
    command = "restore", lab.destination, lab.into, "--yes"
    (lab.into / "config.disks" / "a.img").write_bytes(b"precious")
    for dry_run in ((), ("--dry-run",)):
        assert "config.toml: already exists" in run(*command, *dry_run, status=1)
    assert "will be restored" in run(*command, "--force", "--dry-run")
    assert not (lab.into / "config.replaced").exists()
    run(*command, "--force")
    assert (lab.into / "config.replaced" / "config.disks" / "a.img").read_bytes() == b"precious"
    assert images_in(lab.into) == lab.disks
    run("restore", lab.destination, lab.backups()[0], "--yes", "--force", status=2)


@pytest.mark.slow
def test_forced_restore_moves_everything_back_if_one_directory_is_in_use(lab, monkeypatch):
    lab.back_up()
    lab.restored()
    (image := lab.into / "config.disks" / "a.img").write_bytes(b"precious")
    rename = Path.rename

    def rename_unless_in_use(source, target):
        if source == image.parent:
            raise FileInUse(image)
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", rename_unless_in_use)
    monkeypatch.setattr("pyiscsi_target.backup.restore.server.LONG_RETRY_S", 0)
    assert "in use" in run("restore", lab.destination, lab.into, "--yes", "--force", status=1)
    assert image.read_bytes() == b"precious"
    assert load_config(lab.into / "config.toml").server.state_dir.is_dir()


@pytest.mark.slow
@pytest.mark.parametrize("in_use", ["state", "state elsewhere", "image"])
def test_the_files_of_a_running_server_are_not_moved(lab, tmp_path, in_use):
    """Its config may have another name, or errors."""
    lab.back_up()
    lab.restored()
    (lab.into / "config.toml").write_text('[server]\nstate_dir = "../elsewhere"\n[broken')
    if in_use == "image":
        close = open_image(lab.into / "config.disks" / "a.img", read_only=False).close_blocking
    else:
        close = StateStore(
            lab.into / "state" if in_use == "state" else tmp_path / "elsewhere"
        ).close
    try:
        assert "stop" in run("restore", lab.destination, lab.into, "--yes", "--force", status=1)
    finally:
        close()
    assert not (lab.into / "config.replaced").exists()


@pytest.mark.slow
def test_only_the_selected_disks_are_restored(lab):
    lab.back_up()
    assert lab.restored("--disk", "b") == {"b": lab.disks["b"]}
    assert lab.restored("--disk", "c", status=2) is None
    assert "in memory" in lab.back_up("--disk", "scratch", status=2)


def overwrite(lab, disk, seed, file=None):
    lab.disks[disk] = content(seed)
    (lab.directory / f"{file or disk}.img").write_bytes(lab.disks[disk])


@pytest.mark.slow
def test_a_complete_backup_is_preferred_to_a_newer_partial_one(lab):
    lab.back_up()
    complete = lab.disks.copy()
    overwrite(lab, "a", 3)
    lab.back_up("--disk", "a")
    partial = lab.backups()[-1]
    assert lab.restored() == complete
    assert f"backups restore {lab.into / 'config.toml'} {partial} a" in lab.output
    assert lab.restored("--disk", "a") == {"a": lab.disks["a"]}
    assert lab.restored("--disk", "b") == {"b": lab.disks["b"]}
    assert lab.restored(source=partial) == {"a": lab.disks["a"]}


@pytest.mark.slow
def test_a_partial_backup_fails_the_restore_only_if_another_one_has_the_rest(lab):
    lab.back_up("--disk", "a")
    assert lab.restored() == {"a": lab.disks["a"]}
    assert '"b"' in lab.output
    lab.back_up("--disk", "b")
    assert lab.restored(status=1) == {"b": lab.disks["b"]}


@pytest.mark.slow
def test_a_selected_disk_is_found_under_its_old_and_its_new_name(lab):
    lab.back_up()
    before = lab.disks["a"]
    run("disk", "rename", "a", "c", "--config", lab.config)
    overwrite(lab, "c", 3, file="a")
    lab.back_up()
    assert lab.restored("--disk", "a") == {"c": lab.disks["c"]}
    flip_bit(lab.backups()[-1] / "config.disks" / "c.img", 0)
    assert lab.restored("--disk", "c") == {"a": before}


@pytest.mark.slow
def test_a_disk_that_is_too_large_for_a_raw_image_becomes_a_vhdx(lab, monkeypatch):
    lab.back_up()
    monkeypatch.setattr(FileSystem, "fits_raw", lambda *_: False)
    assert lab.restored() == lab.disks
    assert load_config(lab.into / "config.toml").disks["b"].image_format is ImageFormat.VHDX


@pytest.mark.slow
def test_a_disk_of_20_tib_is_restored_on_ext4(tmp_path):
    size_bytes = 20 * 1024 * GIB
    lab = Lab(
        tmp_path, {"huge": {"path": "huge.vhdx", "size": size_bytes, "space_warning": "1 MiB"}}
    )
    with lab.serving():
        lab.write("huge", size_bytes - 512, b"last" * 128)
        lab.back_up("--format", "vhdx")
    with small_file_system(tmp_path, size_bytes=128 * MIB) as mounted:
        run("restore", lab.destination, mounted / "new", "--yes")
        path = load_config(mounted / "new" / "config.toml").disks["huge"].path
        with open_image(Path(path), read_only=True) as image:
            last = memoryview(bytearray(512))
            asyncio.run(image.read(size_bytes - 512, last))
    assert last == b"last" * 128


@pytest.mark.slow
def test_restore_keeps_provisioning_and_optionally_the_format(tmp_path):
    size = 4 * MIB
    disks: dict[str, Any] = {name: {"path": f"{name}.{name}"} for name in ("vhd", "vhdx")}
    disks["vhdx"]["block_size"] = 4096
    disks["thin"] = {"path": "thin.vhdx"}
    lab = Lab(tmp_path, disks)
    for name, image in {
        "vhd.vhd": NewImage(ImageFormat.VHD, ImageKind.FIXED, size),
        "vhdx.vhdx": NewImage(ImageFormat.VHDX, ImageKind.FIXED, size, MIB, 4096),
        "thin.vhdx": NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, size),
    }.items():
        create_image(lab.directory / name, image)
    lab.disks = {name: bytearray(size) for name in disks}
    with lab.serving():
        for name in disks:
            lab.write(name, MIB, content(name)[:8192])
        lab.back_up("--format", "vhdx")
    assert lab.restored() == lab.disks
    allocated = {one.stem: one.stat().st_blocks * 512 for one in lab.into.glob("config.disks/*")}
    assert allocated["thin"] < MIB < size <= min(allocated["vhd"], allocated["vhdx"])
    config = load_config(lab.into / "config.toml")
    assert (config.disks["thin"].thin, config.disks["vhdx"].thin) == (True, False)
    assert lab.restored("--original-format") == lab.disks
    with open_image(lab.into / "config.disks" / "vhd.vhd", read_only=True) as vhd:
        assert isinstance(vhd, FixedVhd)
    with open_image(lab.into / "config.disks" / "vhdx.vhdx", read_only=True) as vhdx:
        assert isinstance(vhdx, VhdxDisk)
        assert vhdx.metadata.leave_block_allocated
    run("backup", lab.into / "config.toml", tmp_path / "again")  # a server can open them all


@pytest.mark.slow
def test_list_shows_disks_status_and_verification_time(lab):
    lab.back_up()
    assert "never" in run("backups", "list", lab.config)
    run("backups", "verify", lab.destination)
    (destination,) = json.loads(run("backups", "list", lab.config, "--json"))["destinations"]
    (backup,) = destination["backups"]
    assert [(disk["name"], disk["size_bytes"]) for disk in backup["disks"]] == [
        (name, len(data)) for name, data in lab.disks.items()
    ]
    assert (backup["status"], destination["error"]) == ("ok", None)
    assert backup["verified"] >= backup["time"]
