"""A VHD with two sizes (see `storage.vhd.sizes`) keeps the size that hosts have seen."""

import pytest

from pyiscsi_target.disks.identity.document import DOCUMENT
from pyiscsi_target.state.store import StateStore
from pyiscsi_target.storage.images.snapshots import snapshot_size, snapshot_sizes, take_snapshot
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhd.create import new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import geometry_of
from tests.support.frontends.disk_commands import done
from tests.support.servers.live import config_of, run_on_server_loop, serving
from tests.support.storage.vhd_files import put, with_creator
from tests.support.system.failing_calls import failing, raises_drive_error

SIZE = 33 << 20
SHOWN = geometry_of(SIZE).size_bytes


def served_size(folder, *, read_only=False):
    async def run():
        disks = {"disk": {"path": "a.vhd", "read_only": read_only}}
        async with serving(config_of(folder, disks=disks), folder) as live:
            return live.app._disks.by_name["disk"].unit.store.size_bytes

    return run_on_server_loop(run())


def as_left_by_an_older_version(folder):
    """Simulate an older version, which used the geometry's size and stored no size or image."""
    store = StateStore(folder / "state")
    document = store.load(DOCUMENT)
    assert document is not None
    for key in ("served_bytes", "image"):
        document["disks"]["disk"].pop(key, None)
    store.save(DOCUMENT, document)
    store.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("creator", "new", "read_only"),
    [(b"vpc ", new_fixed, False), (b"qemu", new_fixed, True), (b"vs  ", new_dynamic, True)],
)
def test_snapshots_change_no_size(tmp_path, creator, new, read_only):
    put(tmp_path / "a.vhd", with_creator(creator, new(SIZE)))
    assert served_size(tmp_path, read_only=True) == SIZE
    as_left_by_an_older_version(tmp_path)
    assert served_size(tmp_path, read_only=read_only) == SHOWN
    for command in ("snapshot", "restore", "delete-snapshot"):
        done(command, "one", "disk", "--config", tmp_path / "config.toml")
        assert served_size(tmp_path, read_only=read_only) == SHOWN, command


def test_snapshot_size_is_readable_while_the_disk_is_locked(tmp_path):
    """The config needs it during a restore."""
    image = put(tmp_path / "a.vhd", with_creator(b"vpc ", new_fixed(SIZE)))
    snapshot = take_snapshot(image, "one", size_bytes=SHOWN).path
    with open_image(image, read_only=False):
        assert snapshot_size(image, snapshot) == SHOWN


@pytest.mark.slow
@pytest.mark.parametrize("new", [new_fixed, new_dynamic])
def test_snapshot_from_before_the_first_start_keeps_the_size(tmp_path, new):
    """Until the snapshot is deleted, the served file has only one size."""
    image = put(tmp_path / "a.vhd", with_creator(b"qemu", new(SIZE)))
    done("snapshot", "one", image)
    assert served_size(tmp_path) == SIZE
    done("delete-snapshot", "one", image)
    assert served_size(tmp_path) == SIZE


def test_replacement_file_is_served_with_its_own_size(tmp_path):
    put(tmp_path / "a.vhd", new_dynamic(SIZE))
    assert served_size(tmp_path) == SIZE
    (tmp_path / "a.vhd").unlink()
    put(tmp_path / "a.vhd", with_creator(b"vpc ", new_fixed(SIZE + (1 << 20))))
    assert served_size(tmp_path) == SIZE + (1 << 20)


def test_snapshot_has_no_size_while_the_image_that_records_it_is_unreachable(tmp_path):
    image = put(tmp_path / "disk.vhd", with_creator(b"vpc ", new_dynamic(SIZE)))
    snapshot = take_snapshot(image, "old")
    with failing(image, "open"), raises_drive_error():
        snapshot_sizes([snapshot])
