"""Where the parents of images are found."""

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
    ("relative", "lies"),
    [
        (".\\parent.vhd", "vms/parent.vhd"),
        ("..\\base\\parent.vhd", "base/parent.vhd"),
        ("deep\\er\\parent.vhd", "vms/deep/er/parent.vhd"),
        ("./parent.vhd", "vms/parent.vhd"),
        ("..\\gone\\parent.vhd", "vms/parent.vhd"),  # at last: beside the child
    ],
)
def test_relative_paths(child, tmp_path, relative, lies):
    parent = make(tmp_path / lies)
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
def test_paths_of_another_host_mean_a_file_beside_the_child(child, absolute):
    parent = make(child.parent / "parent.vhd")
    assert Chain(child).to_parent(ParentPaths((), (absolute,))).path == parent


def test_a_name_in_other_letter_case(child):
    """Windows finds it too. A file with the exact name comes first."""
    paths = ParentPaths((".\\GOLDEN.VHD",))
    parent = make(child.parent / "golden.vhd")
    assert Chain(child).to_parent(paths).path == parent
    other = make(child.parent / "Golden.vhd")
    with pytest.raises(StorageError, match=r"'GOLDEN\.VHD' is missing"):  # which one?
        Chain(child).to_parent(paths)
    exact = make(child.parent / "GOLDEN.VHD")
    assert Chain(child).to_parent(paths).path == exact
    assert other.exists()


def test_a_link_to_a_child_leads_to_the_parent_of_the_file(child, tmp_path):
    parent = make(child.parent / "parent.vhd")
    link = tmp_path / "links" / "disk.vhd"
    link.parent.mkdir()
    link.symlink_to(child)
    assert Chain(link).to_parent(ParentPaths((".\\parent.vhd",))).path == parent


# Where parents may lie


@pytest.mark.parametrize("lies", ["other/parent.vhd", "parent.vhd", "vms-2/parent.vhd"])
def test_a_parent_in_another_folder_is_refused(child, tmp_path, lies):
    parent = make(tmp_path / lies)
    for paths in (ParentPaths((f"..\\{lies}",)), ParentPaths((), (str(parent),))):
        with pytest.raises(StorageError) as refused:
            Chain(child).to_parent(paths)
        assert refused.value.fault is StorageFault.INVALID
        assert str(refused.value).startswith(f"{child}: its parent {parent} is in a directory")
        assert f"add {str(parent.parent)!r} to parent_folders" in str(refused.value)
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


def test_the_folders_of_the_first_image_count_for_the_whole_chain(child, tmp_path):
    """What is allowed for its parent as an image of its own is not allowed for the child."""
    parent, beside = make(tmp_path / "golden/parent.vhd"), make(tmp_path / "golden/deep/base.vhd")
    far = make(tmp_path / "other" / "far.vhd")
    (tmp_path / "golden" / "far.vhd").symlink_to(far)
    chain = Chain(child, [parent.parent]).to_parent(ParentPaths(("..\\golden\\parent.vhd",)))
    assert chain.to_parent(ParentPaths(("deep\\base.vhd",))).path == beside
    with pytest.raises(StorageError, match=r"parent\.vhd: its parent .*far\.vhd is in a directory"):
        chain.to_parent(ParentPaths((".\\far.vhd",)))
    with pytest.raises(StorageError, match="parents are not allowed"):
        chain.to_parent(ParentPaths((), (str(far),)))


def test_a_file_beside_the_child_comes_before_one_that_is_forbidden(child, tmp_path):
    """Its absolute path may mean somebody else's file on this host."""
    make(tmp_path / "other" / "parent.vhd")
    paths = ParentPaths((), (str(tmp_path / "other" / "parent.vhd"),))
    beside = make(child.parent / "parent.vhd")
    assert Chain(child).to_parent(paths).path == beside


def test_a_missing_parent_is_named_with_all_places(child):
    with pytest.raises(StorageError, match=r"child\.vhd: its parent 'p\.vhd' is missing") as caught:
        Chain(child).to_parent(ParentPaths(("..\\base\\p.vhd",), ("C:\\vms\\p.vhd",)))
    assert caught.value.fault is StorageFault.MISSING
    assert str(child.parent.parent / "base" / "p.vhd") in str(caught.value)
    assert str(child.parent / "p.vhd") in str(caught.value)


@pytest.mark.parametrize("text", ["", "..", "\\", "x" * 5000, "a\ufffdb", ".\\"])
def test_nonsense_is_a_missing_parent(child, text):
    with pytest.raises(StorageError) as caught:
        Chain(child).to_parent(ParentPaths((text,), (text,)))
    assert caught.value.fault is StorageFault.MISSING


def test_no_path_at_all(child):
    with pytest.raises(StorageError, match="no path is recorded"):
        Chain(child).to_parent(ParentPaths())


def test_a_child_is_not_its_own_parent(child):
    """A parent in another folder often has the same name."""
    with pytest.raises(StorageError, match="missing"):
        Chain(child).to_parent(ParentPaths(("..\\base\\child.vhd",)))


def test_a_ring_is_found_under_any_name(child):
    parent = make(child.parent / "parent.vhd")
    alias = child.parent / "alias.vhd"
    alias.hardlink_to(child)
    chain = Chain(child).to_parent(ParentPaths((parent.name,)))
    with pytest.raises(StorageError, match="is also one of its children") as caught:
        chain.to_parent(ParentPaths((alias.name,)))
    assert caught.value.fault is StorageFault.INVALID


def test_chains_end(tmp_path):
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
def test_a_new_child_spells_paths_that_lead_back(child, tmp_path, parent, relative):
    path = make(tmp_path / parent)
    paths = paths_between(child, path)
    assert paths == ParentPaths((relative,), (str(path),))
    assert Chain(child, [tmp_path]).to_parent(paths).path == path


def test_a_name_that_is_not_valid_text_cannot_be_recorded(tmp_path):
    parent = tmp_path / os.fsdecode(b"\xff.vhdx")
    with pytest.raises(StorageError, match=r"\\xff.vhdx' is not valid text") as refused:
        paths_between(tmp_path / "child.vhdx", parent)
    assert refused.value.fault is StorageFault.INVALID
