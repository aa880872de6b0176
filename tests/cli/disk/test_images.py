"""`disk create`, `info`, `convert`, `check`, `repair`, `compact` and `merge`."""

import filecmp
import json
import os
import random
import signal
from unittest import mock

import pytest

from pyiscsi_target.cli.disk import images as module
from pyiscsi_target.cli.disk.images import bar
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx import replay as vhdx_replay
from tests.support.frontends.disk_commands import disk, done, names, refused, told
from tests.support.storage.images import random_image
from tests.support.storage.vhdx_disks import lose_power
from tests.support.system.process import run_tool

MIB = 1 << 20


# create


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img", ""])
@pytest.mark.parametrize("kind", ["fixed", "dynamic"])
def test_create(tmp_path, suffix, kind):
    path = tmp_path / f"disk{suffix}"
    image_format = suffix[1:] if suffix.startswith(".v") else "raw"
    said = done("create", path, "--size", "10MiB", "--kind", kind)
    assert said == f"{path}: {kind} {image_format}, 10 MiB\n"
    report = told(path)
    assert report["format"] == image_format
    assert report["kind"] == kind
    assert report["size_bytes"] == 10 * MIB
    assert report["chain"] == []
    qemu = {"vhd": "vpc", "vhdx": "vhdx", "raw": "raw"}[image_format]
    shown = run_tool(["qemu-img", "info", "-f", qemu, "--output=json", path]).stdout
    assert json.loads(shown)["virtual-size"] == 10 * MIB


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_create_a_child(tmp_path, suffix):
    parent, child = tmp_path / f"golden{suffix}", tmp_path / f"child{suffix}"
    done("create", parent, "--size", "10MiB")
    assert not disk("create", child, "--parent", parent).stderr
    report = told(child)
    assert report["kind"] == "differencing"
    assert report["size_bytes"] == 10 * MIB
    assert isinstance(report["chain"], list)
    assert [one["path"] for one in report["chain"]] == [str(parent)]
    assert "golden" in done("info", child)


def test_a_vhd_that_others_cannot_open(tmp_path, monkeypatch):
    """Above 2040 GiB; here 1 GiB stands for that, because a fixed image needs the space."""
    monkeypatch.setattr(module, "DYNAMIC_MAX_BYTES", 1 << 30)
    said = disk("create", tmp_path / "large.vhd", "--kind", "fixed", "--size", "1025MiB").stderr
    assert "Hyper-V and QEMU cannot open a VHD larger than 1 GiB; use a .vhdx" in said
    assert not disk("create", tmp_path / "small.vhd", "--kind", "fixed", "--size", "8MiB").stderr


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_names_in_images_cannot_control_the_terminal(tmp_path, suffix):
    """The name of a parent comes from the file of its child, which may be hostile."""
    hostile, shown = "\x1b[2J\n\u202e", r"\x1b[2J\n\u202e"
    parent, child = tmp_path / f"{hostile}{suffix}", tmp_path / f"child{suffix}"
    said = done("create", parent, "--size", "10MiB") + done("create", child, "--parent", parent)
    said += done("info", child)
    parent.unlink()
    said += refused("info", child)
    assert said.count(shown) == 4
    assert all(line.isprintable() for line in said.splitlines())


def test_sizes_of_blocks_and_sectors(tmp_path):
    path = tmp_path / "d.vhdx"
    done("create", path, "--size", "1G", "--block-size", "4M", "--sector-size", 4096)
    report = told(path)
    assert (report["block_bytes"], report["sector_bytes"]) == (4 * MIB, 4096)


def test_the_format_option(tmp_path):
    done("create", tmp_path / "disk.bin", "--size", "10M", "--format", "vhdx")
    assert (tmp_path / "disk.bin").read_bytes().startswith(b"vhdxfile")


def test_files_are_only_overwritten_with_force(tmp_path):
    path = tmp_path / "d.vhd"
    path.write_bytes(b"precious")
    assert "already exists" in refused("create", path, "--size", "1M")
    assert path.read_bytes() == b"precious"
    done("create", path, "--size", "1M", "--force")
    assert told(path)["size_bytes"] == MIB


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "--size is required"),
        (("--size", "-1"), "'-1' is not a size"),
        (("--size", "many"), "'many' is not a size"),
        (("--kind", "differencing"), "needs a --parent"),
        (("--kind", "fixed", "--size", "1M", "--parent", "p.vhd"), "has no parent"),
        (("--parent", "p.vhdx"), "the format of its parent"),
    ],
)
def test_options_that_do_not_fit(tmp_path, arguments, message):
    assert message in refused("create", tmp_path / "d.vhd", *arguments, status=2)
    assert names(tmp_path) == []


def test_a_failed_create_leaves_no_file(tmp_path):
    path = tmp_path / "d.vhd"
    assert "512-byte sectors" in refused("create", path, "--size", "1M", "--sector-size", 4096)
    assert "No such file" in refused("create", path, "--parent", tmp_path / "none.vhd")
    assert "2040" not in refused("create", path, "--size", "3TiB")
    assert names(tmp_path) == []


# info


def test_the_map(tmp_path):
    assert bar([0.0, 0.001, 0.3, 0.5, 0.51, 1.0]) == " ░▒▒▓█"
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "256MiB")
    run_tool(["qemu-io", "-f", "vpc", "-c", "write 64M 64M", path])
    shares = told(path)["mapped"]
    assert shares == [0.0] * 16 + [1.0] * 16 + [0.0] * 32
    said = done("info", path)
    assert "[" + " " * 16 + "█" * 16 + " " * 32 + "] 25% mapped" in said
    assert "dynamic" in said
    assert "256 MiB (268435456 bytes)" in said


def test_a_damaged_image_is_an_error(tmp_path):
    path = tmp_path / "d.vhd"
    path.write_bytes(bytes(4096))
    assert f"{path}: is not a VHD, despite its extension" in refused("info", path)
    said = refused("info", path, "--format", "vhd")
    assert f"{path}: footer at byte 3584: the cookie" in said


# convert


@pytest.fixture
def source(tmp_path):
    """A raw image with data and holes."""
    path = tmp_path / "source.img"
    with path.open("wb") as file:
        file.truncate(12 * MIB)
        for at in (0, 5 * MIB + 512, 11 * MIB):
            file.seek(at)
            file.write(random.Random(at).randbytes(MIB))
    return path


def test_convert_between_all_formats_and_kinds(source, tmp_path):
    before = source
    for number, (suffix, kind) in enumerate(
        [(".vhd", "dynamic"), (".vhdx", "dynamic"), (".vhd", "fixed"), (".vhdx", "fixed")]
    ):
        after = tmp_path / f"{number}{suffix}"
        said = done("convert", before, after, "--kind", kind)
        assert said == f"{after}: {kind} {suffix[1:]}, verified copy of {before}\n"
        before = after
    last = tmp_path / "last.img"
    done("convert", before, last)
    assert last.read_bytes() == source.read_bytes()
    assert last.stat().st_blocks * 512 < 6 * MIB
    assert len(names(tmp_path)) == 6


def test_convert_refuses_an_image_that_looks_like_another_format(source, tmp_path):
    vhdx, foreign, copy = tmp_path / "a.raw", tmp_path / "b.img", tmp_path / "copy.img"
    done("convert", source, vhdx, "--format", "vhdx")
    run_tool(["qemu-img", "convert", "-O", "qcow2", source, foreign])
    assert "rename it to end in .vhdx" in refused("convert", vhdx, copy)
    assert "qemu-img convert -O vhdx" in refused("convert", foreign, copy)
    assert not copy.exists()
    done("convert", vhdx, copy, "--source-format", "vhdx")
    assert copy.read_bytes() == source.read_bytes()
    done("convert", foreign, copy, "--source-format", "raw", "--force")
    assert copy.read_bytes()[: foreign.stat().st_size] == foreign.read_bytes()


def test_converting_a_child(source, tmp_path):
    parent, child, copy = (tmp_path / f"{name}.vhd" for name in ("parent", "child", "copy"))
    done("convert", source, parent)
    done("create", child, "--parent", parent)
    done("convert", child, copy)
    parent.unlink()
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", copy, source])


def test_a_raw_file_that_ends_within_a_sector(tmp_path):
    (tmp_path / "odd.img").write_bytes(b"x" * 1000)
    done("convert", tmp_path / "odd.img", tmp_path / "d.vhd")
    assert told(tmp_path / "d.vhd")["size_bytes"] == 1024
    done("convert", tmp_path / "d.vhd", tmp_path / "even.img")
    assert (tmp_path / "even.img").read_bytes() == b"x" * 1000 + bytes(24)


def test_the_replaced_file_stays_locked(source, tmp_path, monkeypatch):
    """A server that opened it meanwhile would lose its writes."""
    target = tmp_path / "target.img"
    done("create", target, "--size", "1M")

    async def open_meanwhile(*_):
        with pytest.raises(StorageError, match="in use by another process"):
            open_image(target, read_only=False)

    monkeypatch.setattr(module, "verify_copy", open_meanwhile)
    done("convert", source, target, "--force")
    open_image(target, read_only=False).close_blocking()


def test_convert_overwrites_only_with_force(source, tmp_path):
    target = tmp_path / "target.vhd"
    target.write_bytes(b"precious")
    assert "already exists" in refused("convert", source, target)
    assert target.read_bytes() == b"precious"
    done("convert", source, target, "--force")
    assert told(target)["size_bytes"] == 12 * MIB


def test_a_wrong_copy_is_an_error(source, tmp_path, monkeypatch):
    async def copy_badly(disk, copy, progress):
        await copy.write(3 * MIB, (b"no" * 256,))

    monkeypatch.setattr(module, "copy_disk", copy_badly)
    assert "the copy differs" in refused("convert", source, tmp_path / "t.vhd")
    assert names(tmp_path) == ["source.img"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_conversion_leaves_no_file(source, tmp_path, monkeypatch, number):
    async def be_killed(disk, copy, progress):
        os.kill(os.getpid(), number)

    monkeypatch.setattr(module, "verify_copy", be_killed)
    before = signal.getsignal(number)
    if before is signal.SIG_IGN:  # the tests themselves run in the background
        signal.signal(number, signal.default_int_handler)
    try:
        assert "Aborted" in refused("convert", source, tmp_path / "t.vhdx")
    finally:
        signal.signal(number, before)
    assert names(tmp_path) == ["source.img"]


def test_a_failed_conversion_leaves_no_file(source, tmp_path, monkeypatch):
    async def fail(disk, copy, progress):
        raise StorageError(StorageFault.OUT_OF_SPACE, "it is full")

    monkeypatch.setattr(module, "copy_disk", fail)
    assert "it is full" in refused("convert", source, tmp_path / "t.vhd")
    assert names(tmp_path) == ["source.img"]


def qemu_write(path, *commands):
    arguments = [part for command in commands for part in ("-c", command)]
    run_tool(["qemu-io", "-f", "vpc", *arguments, path])


# resize


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img"])
def test_resize(tmp_path, suffix):
    path = tmp_path / f"d{suffix}"
    done("create", path, "--size", "10M")
    assert done("resize", path, "3G") == f'Resized disk "{path}" to 3 GiB.\n'
    assert told(path)["size_bytes"] == 3 << 30
    done("resize", path, "10M")
    assert told(path)["size_bytes"] == 10 * MIB


def test_a_disk_does_not_shrink_into_its_data(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    qemu_write(path, "write 9M 64k")
    assert "holds data at byte" in refused("resize", path, "5M")
    assert told(path)["size_bytes"] == 10 * MIB


# check and repair


def damage(path, offset, data=bytes(512)):
    with path.open("r+b") as file:
        file.seek(offset, 0 if offset >= 0 else 2)
        file.write(data)


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img"])
def test_a_good_image(tmp_path, suffix):
    path = tmp_path / f"d{suffix}"
    done("create", path, "--size", "10M")
    assert done("check", path) == f"{path}: no errors found\n"
    report = json.loads(done("check", path, "--json"))
    assert report == {"path": str(path), "sound": True, "findings": []}
    assert done("repair", path) == f"{path}: no errors found\n"


@pytest.mark.parametrize(
    ("offset", "which"), [(0, "footer copy"), (-512, "at the end of the file")]
)
def test_footers_are_repaired(tmp_path, offset, which):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    whole = path.read_bytes()
    damage(path, offset)
    damaged = path.read_bytes()
    result = disk("check", path)
    assert result.exit_code == 1
    assert which in result.stdout
    assert "(run: pyiscsi-target disk repair)" in result.stdout
    assert path.read_bytes() == damaged
    assert f"{path}: repaired: " in done("repair", path)
    assert path.read_bytes() == whole


@pytest.mark.slow
def test_a_log_is_replayed(tmp_path):
    """Also if the file grows, or if the log is too large to check it in memory."""
    path = tmp_path / "d.vhdx"
    done("create", path, "--size", "10M")
    for limit in (vhdx_replay._MEMORY_BYTES_MAX, 0):
        left = lose_power(path)
        with mock.patch.object(vhdx_replay, "_MEMORY_BYTES_MAX", limit):
            result = disk("check", path)
        assert result.exit_code == 1
        assert "(run: pyiscsi-target disk repair)" in result.stdout
        assert path.read_bytes() == left
        with mock.patch.object(vhdx_replay, "_MEMORY_BYTES_MAX", limit):
            assert f"{path}: repaired: " in done("repair", path)
        assert done("check", path) == f"{path}: no errors found\n"


def test_damage_that_cannot_be_repaired(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    damage(path, 512)
    damaged = path.read_bytes()
    for command in ("check", "repair"):
        result = disk(command, path)
        assert result.exit_code == 1
        assert "dynamic disk header at byte 512: the cookie" in result.stdout
        assert result.stdout.count(str(path)) == 1
    assert path.read_bytes() == damaged


def test_data_in_sectors_that_the_bitmap_calls_unused(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    qemu_write(path, "write -P 7 0 64k")
    raw = path.read_bytes()
    damage(path, raw.index(b"\x07" * 4096) - 512, bytes(2))
    result = disk("check", path)
    assert result.exit_code == 1
    assert "block 0 has data in sectors that its bitmap marks as unused" in result.stdout


def test_a_damaged_or_missing_parent(tmp_path):
    parent, child = tmp_path / "p.vhd", tmp_path / "c.vhd"
    done("create", parent, "--size", "10M")
    done("create", child, "--parent", parent)
    damage(parent, 0)
    result = disk("check", child)
    assert result.exit_code == 1
    assert f"parent {parent}: the footer copy" in result.stdout
    parent.unlink()
    result = disk("check", child)
    assert result.exit_code == 1
    assert "its parent 'p.vhd' is missing" in result.stdout


@pytest.mark.parametrize("command", ["info", "check", "repair", "compact", "merge"])
def test_a_missing_image(tmp_path, command):
    path = tmp_path / "none.vhd"
    assert refused(command, path) == f"{path}: No such file or directory\n"


# compact


def test_compact(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "64M")
    qemu_write(path, "write -P 1 0 32M", "write -z 2M 16M", "write -P 2 30M 512")
    before = tmp_path / "before.img"
    done("convert", path, before)
    said = done("compact", path)
    assert "was 32" in said
    assert path.stat().st_size < 17 * MIB
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", path, before])
    assert done("check", path) == f"{path}: no errors found\n"


def test_unused_space_is_reported(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "64M")
    qemu_write(path, "write -P 1 0 8M")
    table = 1536
    damage(path, table + 4, b"\xff" * 4)
    said = done("check", path)  # no damage
    assert (
        "the file has unused space for 1 blocks of 2097152 bytes (run: pyiscsi-target disk compact)"
        in said
    )
    done("compact", path)
    assert done("check", path) == f"{path}: no errors found\n"


@pytest.mark.parametrize(("name", "kind"), [("d.img", "dynamic"), ("d.vhd", "fixed")])
def test_images_that_cannot_be_compacted(tmp_path, name, kind):
    done("create", tmp_path / name, "--size", "1M", "--kind", kind)
    assert "only dynamic and differencing" in refused("compact", tmp_path / name)


# merge


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_merge(tmp_path, suffix):
    parent, child, source = tmp_path / f"p{suffix}", tmp_path / f"c{suffix}", tmp_path / "s.img"
    random_image(source, 20 * MIB, holes=True)
    done("convert", source, parent)
    done("create", child, "--parent", parent)
    said = done("merge", child)
    assert said == f"{child}: merged into {parent} and deleted\n"
    assert names(tmp_path) == [parent.name, "s.img"]
    done("convert", parent, tmp_path / "t.img")
    assert filecmp.cmp(source, tmp_path / "t.img", shallow=False)


def test_merging_an_image_without_parent(tmp_path):
    done("create", tmp_path / "d.vhd", "--size", "1M")
    assert "is not a differencing image" in refused("merge", tmp_path / "d.vhd")
    assert names(tmp_path) == ["d.vhd"]


# parents


def test_parents_in_other_folders(tmp_path):
    """An image can name any file as its parent, also a disk of somebody else."""
    for folder in ("golden", "mine"):
        (tmp_path / folder).mkdir()
    parent, child, copy = (
        tmp_path / name for name in ("golden/p.vhdx", "mine/c.vhdx", "mine/copy.img")
    )
    done("create", parent, "--size", "10M")
    created = disk("create", child, "--parent", parent)  # naming it allows it
    assert created.exit_code == 0
    assert f"add '{parent.parent}' to parent_folders" in created.stderr
    commands = (
        ("info", child),
        ("convert", child, copy),
        ("resize", child, "20M"),
        ("compact", child),
        ("repair", child),
        ("merge", child),
    )
    before = parent.read_bytes()
    for name, *arguments in commands:
        result = disk(name, *arguments)
        assert result.exit_code == 1
        message = f"its parent {parent} is in a directory where parents are not allowed"
        assert message in result.output, name
        assert "--parent-folder" in result.output
    assert parent.read_bytes() == before
    for name, *arguments in commands:
        done(name, *arguments, "--parent-folder", parent.parent)
    assert names(tmp_path / "mine") == ["copy.img"]


def test_deleting_a_snapshot_needs_allowed_parents(tmp_path):
    for folder in ("golden", "mine"):
        (tmp_path / folder).mkdir()
    parent, child = tmp_path / "golden/p.vhdx", tmp_path / "mine/c.vhdx"
    done("create", parent, "--size", "10M")
    done("create", child, "--parent", parent)
    done("snapshot", "one", child)
    assert "parents are not allowed" in refused("delete-snapshot", "one", child)
    done("delete-snapshot", "one", child, "--parent-folder", parent.parent)
    assert names(tmp_path / "mine") == ["c.vhdx"]


def test_a_copy_that_stopped_half_way(tmp_path, caplog):
    """Some programs give a copy its full length first, so only its footer is missing."""
    whole, copy = tmp_path / "whole.vhd", tmp_path / "copy.vhd"
    random_image(tmp_path / "data.img", 8 * MIB)
    done("convert", tmp_path / "data.img", whole)
    raw = whole.read_bytes()
    copy.write_bytes(raw[: 5 * MIB].ljust(len(raw), b"\0"))
    what = "the image was not closed cleanly, or it is an incomplete copy"
    checked = disk("check", copy)
    assert checked.exit_code == 1
    assert what in checked.stdout
    converted = disk("convert", copy, tmp_path / "again.img")
    assert what in converted.stderr
    caplog.clear()
    repaired = done("repair", copy)
    assert f"repaired: the footer at the end of the file is missing: {what}" in repaired
    assert "image_incomplete" in caplog.messages
    assert done("check", copy) == f"{copy}: no errors found\n"


@pytest.mark.parametrize("command", ["info", "check"])
@pytest.mark.parametrize(
    ("name", "made_as", "message"),
    [
        ("data.vhdx.bak", "data.vhdx", "looks like a VHDX image, but its name indicates raw"),
        (
            "data.img",
            "data.qcow2",
            "looks like a qcow2 image, but its name indicates raw; convert it: ",
        ),
        ("set.vhds", "data.vhdx", "is a VHD Set, which only describes a disk"),
        ("data.vhd", "data.img", "is not a VHD, despite its extension; if it is a raw disk"),
    ],
)
def test_files_with_misleading_names(tmp_path, command, name, made_as, message):
    """The content is named, with what helps."""
    made, path = tmp_path / made_as, tmp_path / name
    if made.suffix == ".qcow2":
        run_tool(["qemu-img", "create", "-f", "qcow2", made, "8M"])
    else:
        done("create", made, "--size", 8 * MIB)
    made.rename(path)
    result = disk(command, path)
    assert result.exit_code == 1
    assert message in result.output
    if name != "set.vhds":
        own = {"data.vhdx.bak": "vhdx"}.get(name, "raw")
        done(command, path, "--format", own)
