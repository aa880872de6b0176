"""Which surviving files count as the image of a lost disk, and on what evidence."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from pyiscsi_target.backup.destination import Image
from pyiscsi_target.backup.manifest import DiskEntry, Origin
from pyiscsi_target.backup.origin import origin_of
from pyiscsi_target.backup.restore import facts
from pyiscsi_target.backup.restore.decision import Doubt, Evidence, Survivor
from pyiscsi_target.backup.restore.facts import Survey
from pyiscsi_target.backup.restore.survivors import FormerImage, SurvivingState
from pyiscsi_target.disks.identity.detached import announce_new_image
from pyiscsi_target.disks.identity.document import IdentityRecord, ImageRecord, save_records
from pyiscsi_target.state.store import StateStore
from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.file_mark import creation_time_s, file_mark
from pyiscsi_target.storage.formats import ImageFormat, format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.util.spare_space import SPARE_FILE
from tests.support.servers.live import config_of
from tests.support.system.capabilities import CREATION_TIMES, needs
from tests.support.system.failing_calls import failing

SIZE = 1 << 20
SEED, OTHER_SEED = "11" * 16, "22" * 16
UNKNOWN = Evidence.SIZE, Doubt.UNKNOWN


class Site:
    """A server that permits images in the directory `images`."""

    def __init__(self, directory):
        self.directory = directory
        self.images = directory / "images"
        self.state = directory / "state"
        self.images.mkdir()
        self.state.mkdir()
        self.config = config_of(directory, disks={}, targets={})

    def add(self, name, size_bytes=SIZE):
        """Create an image at a path that is relative to `images`."""
        path = (self.images / name).resolve()
        path.parent.mkdir(exist_ok=True)
        if format_of(path) is ImageFormat.RAW:
            path.touch()
            os.truncate(path, size_bytes)
        else:
            create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, size_bytes))
        return path

    def record(self, name, seed, image):
        """Make the state know that a disk was served from an image."""
        served = ImageRecord(path=str(image), file=file_mark(image))
        store = StateStore(self.state)
        try:
            save_records(store, {name: IdentityRecord(seed=seed, format="raw", image=served)})
        finally:
            store.close()

    def survey(self, former, other=None, taken=()):
        disks = {"data": former}
        if other is not None:
            disks["other"] = other
        state = SurvivingState(self.state)
        return Survey(disks, self.config, self.directory, [self.images], state, taken)

    def found(self, former, other=None, taken=()):
        """Return the evidence and the doubt of each survivor of `former`, by file name."""
        survivors = self.survey(former, other, taken).survivors("data")
        return {found.path.name: (found.evidence, found.doubt) for found in survivors}


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path.resolve())


def lost(path="/lost/data.img", file=None, disk_id=None):
    """Return a disk that was at `path`, and whose backup has the file mark of `file`."""
    marks = {} if file is None else {file_mark(file): None}
    entry = DiskEntry(size_bytes=SIZE, was=str(path), origin=Origin(disk_id=disk_id))
    copy = Image(None, "data", entry)
    image_format = format_of(Path(path))
    config = "/lost/config.toml"
    return FormerImage(str(path), image_format, marks, ImageRecord(), copy, SEED, None, config)


@pytest.mark.parametrize(
    ("name", "size_bytes", "expected"),
    [
        ("data.img", 512, (Evidence.PLACE, None)),
        ("data.raw", 512, (Evidence.LIKENESS, None)),
        ("below/data.img", 512, (Evidence.LIKENESS, Doubt.NOT_PERMITTED)),
        ("other.img", SIZE, UNKNOWN),
        ("OTHER.IMG", 2 * SIZE, UNKNOWN),
        ("other.img", SIZE - 512, None),
        ("other.vhd", SIZE, UNKNOWN),
        ("other.vhdx", SIZE, UNKNOWN),
        ("other.vhdx", SIZE // 2, None),
        ("other.vhd", SIZE // 2, None),
        ("other.dat", SIZE, UNKNOWN),
        ("other.dat", 2 * SIZE, None),
    ],
)
def test_name_and_size_decide_about_a_file_without_a_mark(site, name, size_bytes, expected):
    image = site.add(name, size_bytes)
    assert site.found(lost()).get(image.name) == expected


def test_files_with_another_use_are_ignored(site):
    for suffix in ("iso", "dmg", "vmdk", "vdi", "qcow", "qcow2", "qed", "journal"):
        site.add(f"other.{suffix}")
    site.add(SPARE_FILE)
    assert site.found(lost()) == {}


def test_file_with_an_unusual_suffix_is_found_by_its_name_or_its_mark(site):
    site.add("data.lun", 512)
    renamed = site.add("renamed.dat", 512)
    assert site.found(lost("/elsewhere/data.lun", renamed)) == {
        "data.lun": (Evidence.PLACE, None),
        "renamed.dat": (Evidence.BACKED_UP, None),
    }


def test_unreadable_image_may_be_any_disk(site):
    (site.images / "other.vhdx").write_bytes(b"damaged")
    assert site.found(lost()) == {"other.vhdx": UNKNOWN}


def test_survivor_has_the_mark_and_the_times_of_its_file(site):
    image = site.add("other.img")
    os.utime(image, (1000, 2000))
    (survivor,) = site.survey(lost()).survivors("data")
    assert survivor.mark == file_mark(image)
    assert survivor.created_s == creation_time_s(image)
    assert survivor.modified_s == 2000


def test_image_that_the_state_has_recorded_is_permitted_anywhere(site):
    image = site.add("../outside/moved.img")
    site.record("data", SEED, image)
    former = replace(lost(file=image), served_mark=file_mark(image))
    assert site.found(former) == {"moved.img": (Evidence.SERVED, None)}


@pytest.mark.parametrize("name", ["data.raw", "other.img"])
@needs(CREATION_TIMES)
def test_file_that_is_accounted_for_is_no_rival(site, name):
    image = site.add(name)
    assert site.found(lost(), taken=[image]) == {}
    site.record("other", OTHER_SEED, image)
    assert site.found(lost()) == {}


def test_file_in_the_place_of_the_image_counts_although_it_is_accounted_for(site):
    image = site.add("data.img")
    assert site.found(lost(), taken=[image]) == {"data.img": (Evidence.PLACE, None)}


def test_image_of_another_lost_disk_does_not_count_even_at_the_old_path(site):
    image = site.add("data.img")
    assert site.found(lost(image), other=lost("/lost/other.img", image)) == {}


def test_new_image_that_has_never_been_served_does_not_count(site):
    image = site.add("data.img")
    announce_new_image(image, site.state)
    assert site.found(lost(image)) == {}


def test_parent_of_another_image_is_no_rival(site):
    create_child(site.images / "child.vhdx", site.add("golden.vhdx"))
    assert site.found(lost()) == {"child.vhdx": UNKNOWN}


def test_snapshot_counts_only_without_its_image(site):
    snapshot = site.add("other@monday.img")
    snapshot.chmod(0o444)
    assert site.found(lost()) == {snapshot.name: (Evidence.SIZE, Doubt.SNAPSHOT)}
    assert site.found(lost(file=snapshot)) == {snapshot.name: (Evidence.LIKENESS, Doubt.SNAPSHOT)}
    image = site.add("other.img")
    assert site.found(lost()) == {image.name: UNKNOWN}
    assert site.survey(lost()).other_images([]) == [image]
    assert site.survey(lost()).other_images([image]) == []


def test_read_only_file_is_no_snapshot_if_the_disk_was_served_from_it(site):
    image = site.add("data@monday.img")
    image.chmod(0o444)
    assert site.found(lost("/elsewhere/data@monday.img")) == {image.name: (Evidence.PLACE, None)}


def test_virtual_disk_id_counts_only_as_a_last_resort(site):
    disk_id = origin_of(site.add("renamed.vhdx"), ImageFormat.VHDX).disk_id
    former = lost(disk_id=disk_id)
    site.add("data.raw")
    assert site.found(former)["renamed.vhdx"] == (Evidence.LIKENESS, None)
    site.add("data.img")
    assert site.found(former)["renamed.vhdx"] == UNKNOWN


def test_file_at_the_old_path_counts_outside_the_permitted_directories(site):
    for name in ("../outside/data.img", "below/data.img"):
        image = site.add(name)
        os.utime(image, (1000, 2000))
        (survivor,) = site.survey(lost(image)).survivors("data")
        assert (survivor.evidence, survivor.doubt) == (Evidence.PLACE, Doubt.NOT_PERMITTED)
        assert survivor.modified_s == 2000


@pytest.mark.parametrize(
    ("name", "doubt"), [("real.img", None), ("../outside/real.img", Doubt.NOT_PERMITTED)]
)
def test_link_at_the_old_path_stands_for_its_target(site, name, doubt):
    link = site.directory / "data.img"
    link.symlink_to(site.add(name))
    assert site.found(lost(link)) == {"real.img": (Evidence.PLACE, doubt)}


def test_old_path_does_not_weaken_the_evidence_of_a_mark(site):
    image = site.add("data.img")
    assert site.found(lost(image, image)) == {"data.img": (Evidence.BACKED_UP, None)}


def test_device_at_the_old_path_is_in_doubt(site):
    (survivor,) = site.survey(lost(os.devnull)).survivors("data")
    assert survivor.doubt is Doubt.DEVICE
    assert survivor.modified_s is None  # writing to a device need not change its time


def test_unmounted_drive_may_have_the_image_unless_a_mark_has_found_it(site, monkeypatch):
    monkeypatch.setattr(facts, "missing_mount", lambda path: "/lost")
    assert site.found(lost("data.img")) == {}
    image = site.add("other.img")
    *_, survivor = site.survey(lost()).survivors("data")
    assert (survivor.doubt, survivor.detail) == (Doubt.UNMOUNTED, "/lost")
    assert site.found(lost(file=image)) == {"other.img": (Evidence.BACKED_UP, None)}


def test_ceph_image_may_exist_if_the_server_has_a_cluster(site):
    former = lost("rbd:pool/data")
    assert site.found(former) == {}
    server = site.config.server.model_copy(update={"ceph_conf": Path("ceph.conf")})
    site.config = site.config.model_copy(update={"server": server})
    assert site.found(former) == {"data": (Evidence.PLACE, Doubt.IN_CEPH)}
    assert site.found(lost()) == {}


def test_specified_ceph_image_is_not_opened(site):
    survey = site.survey(lost("/lost/data.vhdx"))
    path = Path("rbd:pool/data")
    specified = survey.specified("data", path)
    assert survey.examined("data", specified, None) == specified
    assert specified == Survivor(path, ImageFormat.VHDX, Evidence.PLACE)


def test_image_that_the_state_knows_as_another_disk_is_in_doubt(site):
    image = site.add("data.img")
    site.record("other", OTHER_SEED, image)
    survey = site.survey(lost())
    examined = survey.examined("data", survey.specified("data", image), None)
    assert (examined.doubt, examined.detail) == (Doubt.OTHER_WWN, "other")


def test_image_whose_restore_was_interrupted_is_in_doubt(site):
    image = site.add("data.img")
    site.record("data", SEED, image)
    (site.state / "data.restoring").touch()
    survey = site.survey(lost(file=image))
    examined = survey.examined("data", survey.specified("data", image), None)
    assert examined.doubt is Doubt.PARTLY_RESTORED


def test_image_that_is_too_small_is_not_offered_because_a_lookup_of_it_has_failed(site):
    image = site.add("small.img", SIZE // 2)
    for after in range(20):  # more lookups than a survey makes
        with failing(image, "stat", after=after, times=1), suppress(OSError, StorageError):
            assert site.found(lost()) == {}
    with failing(image, "stat", after=20):
        assert site.found(lost()) == {}
