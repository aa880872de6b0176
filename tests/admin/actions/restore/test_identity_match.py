"""Whether a copy may overwrite a disk with another identity. The backups exist only in memory."""

import time
from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.restore import identity_match
from pyiscsi_target.admin.actions.restore.identity_match import Adoption, IdentityMatch
from pyiscsi_target.backup.catalog import Search
from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.manifest import DiskEntry, Manifest
from pyiscsi_target.config.model import Config, DiskConfig
from pyiscsi_target.disks.identity.document import IdentityRecord
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.util.times import utc_datetime

IMAGE = "/data/a.img"
BEGAN_S = time.time() - 10 * 86400
BEFORE_S, AFTER_S = BEGAN_S - 86400, BEGAN_S + 86400
BEGAN_EMPTY = IdentityRecord(seed="own", format="raw", began_empty=True, began_s=BEGAN_S)


def lookalike_backup(time_s):
    disks = {"a": DiskEntry(size_bytes=512, was=IMAGE)}
    manifest = Manifest(time_s=time_s, host="", config="", disks=disks)
    backup = Backup(Path(f"{utc_datetime(time_s):%Y-%m-%dT%H-%M-%SZ}"), manifest)
    backup.records = {"a": IdentityRecord(seed="other")}
    return backup


@pytest.fixture
def match(monkeypatch):
    def match(record, *times_s, **options):
        """Match the configured disk of `record` with the copy of the first of these times."""
        backups = [lookalike_backup(time_s) for time_s in times_s]
        monkeypatch.setattr(identity_match, "load_records", lambda state: {"a": record})
        monkeypatch.setattr(identity_match, "all_backups", lambda *_: Search(backups, {}))
        disks = {"a": DiskConfig.model_construct(path=IMAGE)}
        config = Config().model_copy(update={"disks": disks})
        return IdentityMatch(config, "a", backups[0].images["a"], **options)

    return match


@pytest.mark.parametrize(
    ("times_s", "advice"),
    [([BEFORE_S], "specify"), ([AFTER_S], "--as-copy"), ([BEFORE_S, AFTER_S], "--as-copy")],
)
def test_lookalike_in_a_destination_needs_force(match, times_s, advice):
    with pytest.raises(ExpectedError, match=advice):
        match(BEGAN_EMPTY, *times_s).require_accepted("own")
    match(BEGAN_EMPTY, *times_s, force=True).require_accepted("own")


@pytest.mark.parametrize(("force", "adoption"), [(False, Adoption.BEGAN_EMPTY), (True, None)])
def test_specified_earlier_disk_brings_its_identity_unless_it_is_forced(match, force, adoption):
    specified = match(BEGAN_EMPTY, BEFORE_S, is_specified=True, force=force)
    specified.require_accepted("own")
    assert specified.adoption(is_new_image=False) is adoption


def test_copy_from_before_a_new_identity_is_of_the_same_disk(match):
    renewed = BEGAN_EMPTY | IdentityRecord(former_seeds={"other": AFTER_S})
    former = match(renewed, BEFORE_S)
    former.require_accepted("own")
    assert not former.is_of_earlier_disk


def test_disk_that_was_never_served_adopts_an_identity_only_with_a_new_image(match):
    unserved = match(IdentityRecord(seed="own", format=None, unconfirmed=True), BEFORE_S)
    assert unserved.adoption(is_new_image=True) is Adoption.NEVER_SERVED
    assert unserved.adoption(is_new_image=False) is None
