"""Disks that an older version has served keep their parents, and their size."""

from dataclasses import replace

import pytest

from pyiscsi_target.disks.identity.document import DOCUMENT
from pyiscsi_target.disks.identity.identities import record_image
from pyiscsi_target.state.store import StateStore
from pyiscsi_target.storage.vhd.create import new_fixed
from pyiscsi_target.storage.vhd.format import geometry_of, parse_footer
from tests.support.frontends.disk_commands import done, refused
from tests.support.servers.live import config_of, run_on_server_loop, serving

MIB = 1 << 20


def serve(folder, disk):
    """Serve the disk once, and return why it is not ready and its size."""

    async def run():
        async with serving(config_of(folder, disks={"disk": disk}), folder) as live:
            live.allowed_error = "disk_not_ready"
            served = live.app._disks.by_name["disk"]
            return served.why_not_ready, served.unit.store.size_bytes

    return run_on_server_loop(run())


def forget(folder, *keys):
    """Remove keys from the state, as an older version would have left it."""
    store = StateStore(config_of(folder, disks={}).server.state_dir)
    document = store.load(DOCUMENT)
    assert document is not None
    for key in keys:
        document["disks"]["disk"].pop(key, None)
    store.save(DOCUMENT, document)
    store.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "scheme"), [(".vhd", ""), (".vhdx", ""), (".vhdx", "delay:0ms:")]
)
def test_known_disk_keeps_its_parent_in_another_directory(tmp_path, suffix, scheme):
    """The first release allowed any directory, and stored no format."""
    golden, other = tmp_path / "golden", tmp_path / "other"
    image = tmp_path / "nodes" / f"a{suffix}"
    for folder in (golden, other, image.parent):
        folder.mkdir()
        if folder != image.parent:
            done("create", folder / f"b{suffix}", "--size", 8 * MIB)
    done("create", image, "--size", 8 * MIB)
    disk = {"path": f"{scheme}{image}"}
    assert serve(tmp_path, disk)[0] is None
    forget(tmp_path, "format", "size_bytes", "parent_folders")
    done("create", image, "--parent", golden / f"b{suffix}", "--force")
    for _ in range(2):
        assert serve(tmp_path, disk)[0] is None
    assert f"--parent-folder {golden}" in refused("info", image)
    done("info", image, "--parent-folder", golden)
    done("create", image, "--parent", other / f"b{suffix}", "--force")  # by an attacker
    assert "a directory where parents are not allowed" in str(serve(tmp_path, disk)[0])


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("was_detached", [False, True])
def test_known_disk_keeps_the_size_of_its_geometry(tmp_path, was_detached):
    image, size = tmp_path / "a.vhd", 33 * MIB
    new = new_fixed(size)
    footer = replace(parse_footer(new.pieces[0][1]), creator_application=b"vpc ")
    image.write_bytes(bytes(size) + footer.pack())
    disk = {"path": "a.vhd"}
    for _ in range(2):
        assert serve(tmp_path, disk) == (None, size)
    forget(tmp_path, "served_bytes", "image")
    if was_detached:
        config = config_of(tmp_path, disks={"disk": disk})
        record_image("disk", config.disks["disk"], config.server.state_dir)
    for _ in range(2):
        assert serve(tmp_path, disk) == (None, geometry_of(size).size_bytes)
