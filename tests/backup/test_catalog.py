"""Which disk came first, and which destinations are absent. The backups exist only in memory."""

import time
from pathlib import Path

import pytest

from pyiscsi_target.admin.last_backups.results import Results, absent_destinations
from pyiscsi_target.backup.catalog import Catalog, Order, newest_first, without_backups
from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.manifest import DiskEntry, Manifest
from pyiscsi_target.disks.identity.document import IdentityRecord, ImageRecord
from pyiscsi_target.util.times import utc_datetime
from tests.support.system.failing_calls import failing

IMAGE = "/data/a.img"
FILE = ImageRecord(path=IMAGE, file="1")
USB, LOCAL = Path("/usb"), Path("/local")
NOW_S = time.time()
YEAR_1970 = -NOW_S / 86400 + 1


def at(day):
    """Return the time of a day, which is negative in the past."""
    return None if day is None else NOW_S + day * 86400


def record(seed, began=None):
    return IdentityRecord(seed=seed, began_empty=True, began_s=at(began))


def backup(day, seed="other", *, began=None, named=None, folder=LOCAL, drive="id"):
    name = f"{utc_datetime(at(named or day)):%Y-%m-%dT%H-%M-%SZ}"
    disks = {"a": DiskEntry(size_bytes=512, was=IMAGE)}
    manifest = Manifest(time_s=at(day), host="", config="", disks=disks, destination=drive)
    made = Backup(folder / name, manifest)
    made.records = {"a": record(seed, began)}
    return made


@pytest.mark.parametrize(
    ("began", "backups", "order"),
    [
        pytest.param(-5, [backup(-4, "own"), backup(-6), backup(-7)], Order.EARLIER, id="lost"),
        pytest.param(-5, [backup(-3), backup(-4, began=-4.5)], Order.LATER, id="blank"),
        pytest.param(-5, [backup(-4), backup(-6)], Order.UNKNOWN, id="took turns"),
        pytest.param(-5, [backup(-4, began=-9)], Order.UNKNOWN, id="took turns and expired"),
        pytest.param(None, [backup(-6)], Order.UNKNOWN, id="not recorded"),
        pytest.param(float("nan"), [backup(-6)], Order.UNKNOWN, id="not a number"),
        pytest.param(YEAR_1970, [backup(-6)], Order.UNKNOWN, id="began with a reset clock"),
        pytest.param(5, [backup(-6)], Order.UNKNOWN, id="began in the future"),
        pytest.param(
            -2,
            [backup(-1, "own"), backup(-3), backup(-4, "own")],
            Order.UNKNOWN,
            id="began after its own backup",
        ),
        pytest.param(
            -9,
            [backup(-8, "own", named=-3), backup(-3)],
            Order.UNKNOWN,
            id="own backup with a slow clock",
        ),
        pytest.param(-5, [backup(5), backup(-4)], Order.UNKNOWN, id="backup in the future"),
        pytest.param(-5, [backup(-6), backup(YEAR_1970)], Order.UNKNOWN, id="backup in 1970"),
        pytest.param(-5, [backup(-9, named=-4)], Order.UNKNOWN, id="backup with a slow clock"),
    ],
)
def test_only_plausible_times_prove_which_disk_came_first(began, backups, order):
    own = record("own", began)
    assert Catalog(backups, {"a": own}).orders("a", IMAGE, own) == {"other": order}


def test_later_disk_does_not_hide_the_earlier_ones():
    backups = [backup(-1, "blank"), backup(-2, "both"), backup(-6, "lost"), backup(-7, "both")]
    own = record("own", -5)
    found = Catalog(backups, {"a": own}).earlier_disks("a", IMAGE, own)
    assert [(one.copy.backup, one.is_certain) for one in found] == [
        (backups[1], False),
        (backups[2], True),
    ]


@pytest.mark.parametrize("dismissed", ["own", "unrelated"])
def test_only_the_dismissal_of_the_restored_disk_ends_its_warning(dismissed):
    backups = [backup(-1, "own", began=-5), backup(-6)]
    current = {seed: record(seed, -5) for seed in ("unrelated", "own")}
    current[dismissed] |= IdentityRecord(began_empty=False)
    warnings = Catalog(backups, backups[0].records).replaced_disks(backups[0].images["a"], current)
    assert any(warnings) == (dismissed != "own")


@pytest.mark.parametrize("has_image", [True, False])
def test_backup_of_an_earlier_disk_is_advised_only_if_its_image_is_lost(tmp_path, has_image):
    backups = [backup(-1, "blank", began=-2), backup(-3, "older blank"), backup(-6, "real")]
    image = tmp_path / "a.img"
    if has_image:
        image.touch()
    current = {"a": IdentityRecord(seed="real", image=ImageRecord(path=str(image)))}
    catalog = Catalog(backups, backups[0].records)
    warnings = " ".join(catalog.replaced_disks(backups[0].images["a"], current))
    assert ("blank disk" in warnings) == has_image
    assert ("restore from" in warnings) != has_image


def test_backup_of_an_earlier_disk_is_not_advised_while_its_image_is_unreachable():
    backups = [backup(-1, "blank", began=-2), backup(-6, "real")]
    current = {"a": IdentityRecord(seed="real", image=FILE)}
    catalog = Catalog(backups, backups[0].records)
    with failing(Path(IMAGE)):
        (warning,) = catalog.replaced_disks(backups[0].images["a"], current)
    assert "blank disk" in warning


@pytest.mark.parametrize(
    ("began", "other", "changes", "is_later"),
    [
        pytest.param(-5, backup(-3, began=-4), {}, True, id="blank"),
        pytest.param(-5, backup(-6, began=-7), {}, False, id="lost"),
        pytest.param(None, backup(-3, began=-4), {}, False, id="not recorded"),
        pytest.param(-5, backup(-3), {}, False, id="not recorded in the backup"),
        pytest.param(YEAR_1970, backup(-3, began=-4), {}, False, id="reset clock"),
        pytest.param(-5, backup(-3, began=4), {}, False, id="began in the future"),
        pytest.param(-5, backup(-3, began=-4), {"began_empty": False}, False, id="had data"),
        pytest.param(-5, backup(-3, began=-4), {"image": FILE}, False, id="same file"),
    ],
)
def test_only_a_later_blank_disk_is_ruled_out_as_a_lost_identity(began, other, changes, is_later):
    other.records["a"] |= IdentityRecord(**changes)
    own = IdentityRecord(seed="own", began_s=at(began), image=FILE)
    catalog = Catalog([other], {"a": own})
    copies = catalog.copies("a", IMAGE)
    assert catalog.is_of_later_disk(copies.lookalikes[0], "a", copies) == is_later


def test_destinations_are_merged_by_time_but_each_keeps_its_order():
    slow_clock = backup(-9, named=-2)
    local, usb = [backup(-1), slow_clock, backup(-3)], [backup(-2, folder=USB)]
    assert newest_first([local, usb]) == [local[0], usb[0], slow_clock, local[2]]


def test_directory_has_backups_if_any_is_in_or_below_it():
    backups = [backup(-1, folder=LOCAL / "nightly"), backup(-2, folder=Path("/nas"))]
    assert without_backups([LOCAL, USB], backups) == [USB]


LAST_S = at(-0.9)
ON_USB = Results([at(-4.9), at(-2.9), LAST_S], id="usb")


@pytest.mark.parametrize(
    ("results", "available", "is_absent"),
    [
        pytest.param(ON_USB, [], True, id="unplugged"),
        pytest.param(ON_USB, [backup(-3, folder=USB, drive="usb")], False, id="last one deleted"),
        pytest.param(ON_USB, [backup(-2, folder=USB, drive="second")], True, id="rotated"),
        pytest.param(ON_USB, [backup(-1, drive="usb")], False, id="mounted elsewhere"),
        pytest.param(ON_USB, [backup(-3, drive="usb")], True, id="outdated mirror"),
        pytest.param(Results(), [], False, id="never used"),
        pytest.param(Results([LAST_S], expected_ids=["usb"]), [], False, id="emptied"),
        pytest.param(Results([LAST_S]), [], True, id="no ID, unplugged"),
        pytest.param(Results([LAST_S]), [backup(-1, folder=USB)], False, id="no ID"),
        pytest.param(
            Results([at(-5)], id="usb", written_s=LAST_S, written_id="hidden"),
            [backup(-6, folder=USB, drive="usb")],
            True,
            id="written to the mount point",
        ),
    ],
)
def test_destination_is_absent_unless_its_last_drive_is_there(results, available, is_absent):
    known = {LOCAL: Results([at(-1.9)], id="id"), USB: results}
    absent = absent_destinations(known, [backup(-2), *available])
    assert absent == ({USB: LAST_S} if is_absent else {})
