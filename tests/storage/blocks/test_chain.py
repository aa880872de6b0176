"""How the parents of images are located."""

import os

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.blocks.chain import MAX_DEPTH, Chain, ParentPaths, paths_between


@pytest.fixture
def child(tmp_path):
    (tmp_path / "vms").mkdir()
    path = tmp_path / "vms" / "child.vhd"
    path.touch()
    return path


def make(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


@pytest.mark.parametrize(
    ("relative", "location"),
    [
        (".\\parent.vhd", "vms/parent.vhd"),
        ("..\\base\\parent.vhd", "base/parent.vhd"),
        ("deep\\er\\parent.vhd", "vms/deep/er/parent.vhd"),
        ("./parent.vhd", "vms/parent.vhd"),
        ("..\\gone\\parent.vhd", "vms/parent.vhd"),  # fallback: next to the child
    ],
)
def test_relative_path_is_resolved_from_the_child(child, tmp_path, relative, location):
    parent = make(tmp_path / location)
    assert Chain(child, [tmp_path]).to_parent(ParentPaths((relative,))).path == parent


def test_relative_comes_before_absolute(child, tmp_path):
    near, far = make(child.parent / "parent.vhd"), make(tmp_path / "far" / "parent.vhd")
    paths = ParentPaths((".\\parent.vhd",), (str(far),))
    chain = Chain(child, [tmp_path])
    assert chain.to_parent(paths).path == near
    near.unlink()
    assert chain.to_parent(paths).path == far


@pytest.mark.parametrize(
    "absolute",
    ["C:\\Users\\Public\\parent.vhd", "\\\\?\\D:\\parent.vhd", "\\\\server\\share\\parent.vhd"],
)
def test_windows_absolute_path_falls_back_to_the_childs_directory(child, absolute):
    parent = make(child.parent / "parent.vhd")
    assert Chain(child).to_parent(ParentPaths((), (absolute,))).path == parent


def test_name_is_matched_case_insensitively(child):
    """As on Windows. A file with the exact name takes precedence."""
    paths = ParentPaths((".\\GOLDEN.VHD",))
    parent = make(child.parent / "golden.vhd")
    assert Chain(child).to_parent(paths).path == parent
    other = make(child.parent / "Golden.vhd")
    with pytest.raises(StorageError, match=r"'GOLDEN\.VHD' is missing"):  # ambiguous
        Chain(child).to_parent(paths)
    exact = make(child.parent / "GOLDEN.VHD")
    assert Chain(child).to_parent(paths).path == exact
    assert other.exists()


def test_symlinked_child_resolves_its_parent_from_the_real_file(child, tmp_path):
    parent = make(child.parent / "parent.vhd")
    link = tmp_path / "links" / "disk.vhd"
    link.parent.mkdir()
    link.symlink_to(child)
    assert Chain(link).to_parent(ParentPaths((".\\parent.vhd",))).path == parent


# Allowed parent directories


@pytest.mark.parametrize("location", ["other/parent.vhd", "parent.vhd", "vms-2/parent.vhd"])
def test_parent_in_another_directory_needs_parent_folders(child, tmp_path, location):
    parent = make(tmp_path / location)
    for paths in (ParentPaths((f"..\\{location}",)), ParentPaths((), (str(parent),))):
        with pytest.raises(StorageError) as raised:
            Chain(child).to_parent(paths)
        assert raised.value.fault is StorageFault.INVALID
        assert str(raised.value).startswith(f"{child}: its parent {parent} is in a directory")
        assert f"add {str(parent.parent)!r} to parent_folders" in str(raised.value)
        assert Chain(child, [parent.parent]).to_parent(paths).path == parent
        assert Chain(child, None).to_parent(paths).path == parent


def test_links_are_followed_before_folders_are_compared(child, tmp_path):
    make(tmp_path / "other" / "parent.vhd")
    (child.parent / "link.vhd").symlink_to(tmp_path / "other" / "parent.vhd")
    (child.parent / "folder").symlink_to(tmp_path / "other")
    for text in (".\\link.vhd", "folder\\parent.vhd", "x\\..\\..\\other\\parent.vhd"):
        with pytest.raises(StorageError, match="parents are not allowed"):
            Chain(child).to_parent(ParentPaths((text,)))
    allowed = tmp_path / "allowed"
    allowed.symlink_to(tmp_path / "other")
    assert Chain(child, [allowed]).to_parent(ParentPaths((".\\link.vhd",))).depth == 2


def test_parent_folders_of_the_first_image_apply_to_the_whole_chain(child, tmp_path):
    """A directory that the parent could use as a standalone image is not allowed here."""
    parent, sibling = make(tmp_path / "golden/parent.vhd"), make(tmp_path / "golden/deep/base.vhd")
    far = make(tmp_path / "other" / "far.vhd")
    (tmp_path / "golden" / "far.vhd").symlink_to(far)
    chain = Chain(child, [parent.parent]).to_parent(ParentPaths(("..\\golden\\parent.vhd",)))
    assert chain.to_parent(ParentPaths(("deep\\base.vhd",))).path == sibling
    with pytest.raises(StorageError, match=r"parent\.vhd: its parent .*far\.vhd is in a directory"):
        chain.to_parent(ParentPaths((".\\far.vhd",)))
    with pytest.raises(StorageError, match="parents are not allowed"):
        chain.to_parent(ParentPaths((), (str(far),)))


def test_file_next_to_the_child_is_preferred_to_a_forbidden_one(child, tmp_path):
    """The absolute path may refer to another user's file on this server."""
    make(tmp_path / "other" / "parent.vhd")
    paths = ParentPaths((), (str(tmp_path / "other" / "parent.vhd"),))
    sibling = make(child.parent / "parent.vhd")
    assert Chain(child).to_parent(paths).path == sibling


def test_missing_parent_error_lists_the_searched_paths(child):
    with pytest.raises(StorageError, match=r"child\.vhd: its parent 'p\.vhd' is missing") as caught:
        Chain(child).to_parent(ParentPaths(("..\\base\\p.vhd",), ("C:\\vms\\p.vhd",)))
    assert caught.value.fault is StorageFault.MISSING
    assert str(child.parent.parent / "base" / "p.vhd") in str(caught.value)
    assert str(child.parent / "p.vhd") in str(caught.value)


@pytest.mark.parametrize("text", ["", "..", "\\", "x" * 5000, "a\ufffdb", ".\\"])
def test_invalid_path_is_reported_as_a_missing_parent(child, text):
    with pytest.raises(StorageError) as caught:
        Chain(child).to_parent(ParentPaths((text,), (text,)))
    assert caught.value.fault is StorageFault.MISSING


def test_child_without_a_recorded_path_is_an_error(child):
    with pytest.raises(StorageError, match="no path is recorded"):
        Chain(child).to_parent(ParentPaths())


def test_a_child_is_not_its_own_parent(child):
    """A parent in another folder often has the same name."""
    with pytest.raises(StorageError, match="missing"):
        Chain(child).to_parent(ParentPaths(("..\\base\\child.vhd",)))


def test_cycle_is_detected_through_a_hard_link(child):
    parent = make(child.parent / "parent.vhd")
    alias = child.parent / "alias.vhd"
    alias.hardlink_to(child)
    chain = Chain(child).to_parent(ParentPaths((parent.name,)))
    with pytest.raises(StorageError, match="is also one of its children") as caught:
        chain.to_parent(ParentPaths((alias.name,)))
    assert caught.value.fault is StorageFault.INVALID


def test_chain_depth_is_limited(tmp_path):
    files = [make(tmp_path / f"{number}.vhd") for number in range(MAX_DEPTH + 1)]
    chain = Chain(files[0])
    for file in files[1:-1]:
        chain = chain.to_parent(ParentPaths((file.name,)))
    assert chain.depth == MAX_DEPTH
    with pytest.raises(StorageError, match="more than 64 files"):
        chain.to_parent(ParentPaths((files[-1].name,)))


@pytest.mark.parametrize(
    ("parent", "relative"),
    [
        ("vms/parent.vhd", ".\\parent.vhd"),
        ("parent.vhd", "..\\parent.vhd"),
        ("base/x y/parent.vhd", "..\\base\\x y\\parent.vhd"),
    ],
)
def test_paths_recorded_for_a_new_child_resolve_to_its_parent(child, tmp_path, parent, relative):
    path = make(tmp_path / parent)
    paths = paths_between(child, path)
    assert paths == ParentPaths((relative,), (str(path),))
    assert Chain(child, [tmp_path]).to_parent(paths).path == path


def test_a_name_that_is_not_valid_text_cannot_be_recorded(tmp_path):
    parent = tmp_path / os.fsdecode(b"\xff.vhdx")
    with pytest.raises(StorageError, match=r"\\xff.vhdx' is not valid text") as raised:
        paths_between(tmp_path / "child.vhdx", parent)
    assert raised.value.fault is StorageFault.INVALID
