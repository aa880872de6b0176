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
from tests.support.frontends.disk_commands import disk, done, image_info, names, refused
from tests.support.servers.live import config_of
from tests.support.storage.images import random_image
from tests.support.storage.vhdx_disks import lose_power
from tests.support.system.process import run_tool

MIB = 1 << 20


# create


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img", ""])
@pytest.mark.parametrize("kind", ["fixed", "dynamic"])
def test_create_writes_an_image_that_qemu_reads(tmp_path, suffix, kind):
    path = tmp_path / f"disk{suffix}"
    image_format = suffix[1:] if suffix.startswith(".v") else "raw"
    printed = done("create", path, "--size", "10MiB", "--kind", kind)
    assert printed == f"{path}: {kind} {image_format}, 10 MiB\n"
    report = image_info(path)
    assert report["format"] == image_format
    assert report["kind"] == kind
    assert report["size_bytes"] == 10 * MIB
    assert report["chain"] == []
    qemu = {"vhd": "vpc", "vhdx": "vhdx", "raw": "raw"}[image_format]
    shown = run_tool(["qemu-img", "info", "-f", qemu, "--output=json", path]).stdout
    assert json.loads(shown)["virtual-size"] == 10 * MIB


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_create_with_a_parent_makes_a_differencing_image(tmp_path, suffix):
    parent, child = tmp_path / f"golden{suffix}", tmp_path / f"child{suffix}"
    done("create", parent, "--size", "10MiB")
    assert not disk("create", child, "--parent", parent).stderr
    report = image_info(child)
    assert report["kind"] == "differencing"
    assert report["size_bytes"] == 10 * MIB
    assert isinstance(report["chain"], list)
    assert [one["path"] for one in report["chain"]] == [str(parent)]
    assert "golden" in done("info", child)


def test_create_warns_of_a_vhd_too_large_for_other_programs(tmp_path, monkeypatch):
    """The limit is 2040 GiB. The test lowers it, because a fixed image needs the space."""
    monkeypatch.setattr(module, "VHD_DYNAMIC_MAX_BYTES", 16 << 20)
    printed = disk("create", tmp_path / "large.vhd", "--kind", "fixed", "--size", "17MiB").stderr
    assert "Hyper-V and QEMU cannot open a VHD larger than 0 GiB; use a .vhdx" in printed
    assert not disk("create", tmp_path / "small.vhd", "--kind", "fixed", "--size", "8MiB").stderr


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_names_in_images_cannot_control_the_terminal(tmp_path, suffix):
    """A parent's name is read from the child image, which may be hostile."""
    hostile, shown = "\x1b[2J\n\u202e", r"\x1b[2J\n\u202e"
    parent, child = tmp_path / f"{hostile}{suffix}", tmp_path / f"child{suffix}"
    printed = done("create", parent, "--size", "10MiB") + done("create", child, "--parent", parent)
    printed += done("info", child)
    parent.unlink()
    printed += refused("info", child)
    assert printed.count(shown) == 4
    assert all(line.isprintable() for line in printed.splitlines())


def test_create_applies_the_block_and_sector_size(tmp_path):
    path = tmp_path / "d.vhdx"
    done("create", path, "--size", "1G", "--block-size", "4M", "--sector-size", 4096)
    report = image_info(path)
    assert (report["block_bytes"], report["sector_bytes"]) == (4 * MIB, 4096)


def test_format_option_overrides_the_extension(tmp_path):
    done("create", tmp_path / "disk.bin", "--size", "10M", "--format", "vhdx")
    assert (tmp_path / "disk.bin").read_bytes().startswith(b"vhdxfile")


def test_files_are_only_overwritten_with_force(tmp_path):
    path = tmp_path / "d.vhd"
    path.write_bytes(b"precious")
    assert "already exists" in refused("create", path, "--size", "1M")
    assert path.read_bytes() == b"precious"
    done("create", path, "--size", "1M", "--force")
    assert image_info(path)["size_bytes"] == MIB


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
def test_invalid_create_options_are_a_usage_error(tmp_path, arguments, message):
    assert message in refused("create", tmp_path / "d.vhd", *arguments, status=2)
    assert names(tmp_path) == []


def test_a_failed_create_leaves_no_file(tmp_path):
    path = tmp_path / "d.vhd"
    assert "512-byte sectors" in refused("create", path, "--size", "1M", "--sector-size", 4096)
    assert "No such file" in refused("create", path, "--parent", tmp_path / "none.vhd")
    assert "2040 GiB" in refused("create", path, "--size", "3TiB")
    assert names(tmp_path) == []


# info


@pytest.mark.slow
def test_info_shows_the_allocation_map(tmp_path):
    assert bar([0.0, 0.001, 0.3, 0.5, 0.51, 1.0]) == " ░▒▒▓█"
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "256MiB")
    run_tool(["qemu-io", "-f", "vpc", "-c", "write 64M 64M", path])
    shares = image_info(path)["mapped"]
    assert shares == [0.0] * 16 + [1.0] * 16 + [0.0] * 32
    printed = done("info", path)
    assert "[" + " " * 16 + "█" * 16 + " " * 32 + "] 25% mapped" in printed
    assert "dynamic" in printed
    assert "256 MiB (268435456 bytes)" in printed


def test_a_damaged_image_is_an_error(tmp_path):
    path = tmp_path / "d.vhd"
    path.write_bytes(bytes(4096))
    assert f"{path}: is not a VHD, despite its extension" in refused("info", path)
    printed = refused("info", path, "--format", "vhd")
    assert f"{path}: footer at byte 3584: the cookie" in printed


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


@pytest.mark.slow
def test_convert_between_all_formats_and_kinds(source, tmp_path):
    before = source
    for number, (suffix, kind) in enumerate(
        [(".vhd", "dynamic"), (".vhdx", "dynamic"), (".vhd", "fixed"), (".vhdx", "fixed")]
    ):
        after = tmp_path / f"{number}{suffix}"
        printed = done("convert", before, after, "--kind", kind)
        assert printed == f"{after}: {kind} {suffix[1:]}, verified copy of {before}\n"
        before = after
    last = tmp_path / "last.img"
    done("convert", before, last)
    assert last.read_bytes() == source.read_bytes()
    assert last.stat().st_blocks * 512 < 6 * MIB
    assert len(names(tmp_path)) == 6


@pytest.mark.slow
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


@pytest.mark.slow
def test_converting_a_child_flattens_the_chain(source, tmp_path):
    parent, child, copy = (tmp_path / f"{name}.vhd" for name in ("parent", "child", "copy"))
    done("convert", source, parent)
    done("create", child, "--parent", parent)
    done("convert", child, copy)
    parent.unlink()
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", copy, source])


def test_convert_pads_a_raw_file_to_a_whole_sector(tmp_path):
    (tmp_path / "odd.img").write_bytes(b"x" * 1000)
    done("convert", tmp_path / "odd.img", tmp_path / "d.vhd")
    assert image_info(tmp_path / "d.vhd")["size_bytes"] == 1024
    done("convert", tmp_path / "d.vhd", tmp_path / "even.img")
    assert (tmp_path / "even.img").read_bytes() == b"x" * 1000 + bytes(24)


@pytest.mark.slow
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


@pytest.mark.slow
def test_convert_overwrites_only_with_force(source, tmp_path):
    target = tmp_path / "target.vhd"
    target.write_bytes(b"precious")
    assert "already exists" in refused("convert", source, target)
    assert target.read_bytes() == b"precious"
    done("convert", source, target, "--force")
    assert image_info(target)["size_bytes"] == 12 * MIB


def test_convert_fails_if_the_copy_differs(source, tmp_path, monkeypatch):
    async def copy_badly(disk, copy, progress):
        await copy.write(3 * MIB, memoryview(b"no" * 256))

    monkeypatch.setattr(module, "copy_disk", copy_badly)
    assert "the copy differs" in refused("convert", source, tmp_path / "t.vhd")
    assert names(tmp_path) == ["source.img"]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_conversion_leaves_no_file(source, tmp_path, monkeypatch, number):
    async def send_signal(disk, copy, progress):
        os.kill(os.getpid(), number)

    monkeypatch.setattr(module, "verify_copy", send_signal)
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


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img"])
def test_resize_expands_and_shrinks_an_image(tmp_path, suffix):
    path = tmp_path / f"d{suffix}"
    done("create", path, "--size", "10M")
    assert done("resize", path, "3G") == f'Resized disk "{path}" to 3 GiB.\n'
    assert image_info(path)["size_bytes"] == 3 << 30
    done("resize", path, "10M")
    assert image_info(path)["size_bytes"] == 10 * MIB


def test_a_disk_does_not_shrink_into_its_data(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    qemu_write(path, "write 9M 64k")
    assert "holds data at byte" in refused("resize", path, "5M")
    assert image_info(path)["size_bytes"] == 10 * MIB


# check and repair


def damage(path, offset, data=bytes(512)):
    with path.open("r+b") as file:
        file.seek(offset, 0 if offset >= 0 else 2)
        file.write(data)


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img"])
def test_check_finds_no_errors_in_an_intact_image(tmp_path, suffix):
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
    intact = path.read_bytes()
    damage(path, offset)
    damaged = path.read_bytes()
    result = disk("check", path)
    assert result.exit_code == 1
    assert which in result.stdout
    assert f"(run: pyiscsi-target disk repair {path})" in result.stdout
    assert path.read_bytes() == damaged
    assert f"{path}: repaired: " in done("repair", path)
    assert path.read_bytes() == intact


@pytest.mark.slow
def test_repair_replays_the_log(tmp_path):
    """This includes a log that extends the file, and one too large to check in memory."""
    path = tmp_path / "d.vhdx"
    done("create", path, "--size", "10M")
    for limit in (vhdx_replay._MEMORY_BYTES_MAX, 0):
        left = lose_power(path)
        with mock.patch.object(vhdx_replay, "_MEMORY_BYTES_MAX", limit):
            result = disk("check", path)
        assert result.exit_code == 1
        assert f"(run: pyiscsi-target disk repair {path})" in result.stdout
        assert path.read_bytes() == left
        with mock.patch.object(vhdx_replay, "_MEMORY_BYTES_MAX", limit):
            assert f"{path}: repaired: " in done("repair", path)
        assert done("check", path) == f"{path}: no errors found\n"


def test_unrepairable_damage_is_reported_and_left_unchanged(tmp_path):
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


def test_check_reports_data_in_sectors_marked_as_unused(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "10M")
    qemu_write(path, "write -P 7 0 64k")
    raw = path.read_bytes()
    damage(path, raw.index(b"\x07" * 4096) - 512, bytes(2))
    result = disk("check", path)
    assert result.exit_code == 1
    assert "block 0 has data in sectors that its bitmap marks as unused" in result.stdout


def test_check_reports_a_damaged_or_missing_parent(tmp_path):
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
def test_missing_image_is_an_error(tmp_path, command):
    path = tmp_path / "none.vhd"
    assert refused(command, path) == f"{path}: No such file or directory\n"


# compact


@pytest.mark.slow
def test_compact_shrinks_the_file_and_keeps_the_data(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "64M")
    qemu_write(path, "write -P 1 0 32M", "write -z 2M 16M", "write -P 2 30M 512")
    before = tmp_path / "before.img"
    done("convert", path, before)
    printed = done("compact", path)
    assert "was 32" in printed
    assert path.stat().st_size < 17 * MIB
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", path, before])
    assert done("check", path) == f"{path}: no errors found\n"


@pytest.mark.slow
def test_unused_space_is_reported(tmp_path):
    path = tmp_path / "d.vhd"
    done("create", path, "--size", "64M")
    qemu_write(path, "write -P 1 0 8M")
    table = 1536
    damage(path, table + 4, b"\xff" * 4)
    printed = done("check", path)  # unused space is not damage
    assert f"1 blocks of 2097152 bytes (run: pyiscsi-target disk compact {path})" in printed
    done("compact", path)
    assert done("check", path) == f"{path}: no errors found\n"


@pytest.mark.parametrize(
    ("name", "kind"), [("d.img", "dynamic"), ("d.vhd", "fixed"), ("d.vhdx", "fixed")]
)
def test_compact_rejects_raw_and_fixed_images(tmp_path, name, kind):
    done("create", tmp_path / name, "--size", "1M", "--kind", kind)
    os.utime(tmp_path / name, (1, 1))
    assert "only dynamic and differencing" in refused("compact", tmp_path / name)
    assert (tmp_path / name).stat().st_mtime == 1


# merge


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_merge_writes_the_child_into_its_parent_and_deletes_it(tmp_path, suffix):
    parent, child, source = tmp_path / f"p{suffix}", tmp_path / f"c{suffix}", tmp_path / "s.img"
    random_image(source, 20 * MIB, holes=True)
    done("convert", source, parent)
    done("create", child, "--parent", parent)
    printed = done("merge", child)
    assert printed == f"{child}: merged into {parent} and deleted\n"
    assert names(tmp_path) == [parent.name, "s.img"]
    done("convert", parent, tmp_path / "t.img")
    assert filecmp.cmp(source, tmp_path / "t.img", shallow=False)


def test_merge_rejects_an_image_without_a_parent(tmp_path):
    done("create", tmp_path / "d.vhd", "--size", "1M")
    assert "is not a differencing image" in refused("merge", tmp_path / "d.vhd")
    assert names(tmp_path) == ["d.vhd"]


# parents


@pytest.mark.slow
def test_parent_in_another_directory_must_be_allowed(tmp_path):
    """An image can specify any file as its parent, including another user's disk."""
    for folder in ("golden", "mine"):
        (tmp_path / folder).mkdir()
    parent, child, copy = (
        tmp_path / name for name in ("golden/p.vhdx", "mine/c.vhdx", "mine/copy.img")
    )
    done("create", parent, "--size", "10M")
    created = disk("create", child, "--parent", parent)  # an explicit parent is allowed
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_incomplete_copy_is_reported_and_repaired(tmp_path, caplog):
    """Some programs preallocate a copy, so that only its footer appears to be missing."""
    intact, copy = tmp_path / "whole.vhd", tmp_path / "copy.vhd"
    random_image(tmp_path / "data.img", 8 * MIB)
    done("convert", tmp_path / "data.img", intact)
    raw = intact.read_bytes()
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
def test_misleading_extension_is_reported_with_the_real_format(
    tmp_path, command, name, made_as, message
):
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


def test_convert_keeps_4096_byte_sectors_or_warns(tmp_path):
    (tmp_path / "4k.img").write_bytes(bytes(MIB))
    (tmp_path / "gpt.img").write_bytes((bytes(4096) + b"EFI PART").ljust(MIB, b"\0"))
    config_of(tmp_path, disks={"data": {"path": "4k.img", "block_size": 4096}})
    by_name = ("--config", tmp_path / "config.toml", "data")
    for number, source in enumerate((by_name, [tmp_path / "4k.img"], [tmp_path / "gpt.img"])):
        copy = tmp_path / f"{number}.vhdx"
        assert "warning" not in disk("convert", *source, copy).stderr
        assert image_info(copy)["sector_bytes"] == 4096
    assert "block_size = 4096" in disk("convert", copy, tmp_path / "copy.img").stderr
    assert ".vhdx" in disk("convert", *by_name, tmp_path / "copy.vhd").stderr
