"""A file of a backup that cannot be reached is neither absent nor damaged."""

import errno
import shutil
from contextlib import contextmanager

import pytest

from pyiscsi_target.backup import reading
from pyiscsi_target.backup.chains import depends_on, other_directories
from pyiscsi_target.backup.checksums import checksum_file, read_records
from pyiscsi_target.backup.destination import Backup, with_subdirectories
from pyiscsi_target.backup.manifest import (
    DISKS,
    MANIFESTS,
    VERIFICATION,
    Check,
    read_verification,
)
from pyiscsi_target.backup.pruning import require_unlocked
from pyiscsi_target.backup.reading import file_digest
from pyiscsi_target.backup.restore import salvage
from pyiscsi_target.backup.restore.saved_config import small_file
from pyiscsi_target.backup.restore.search import search
from pyiscsi_target.backup.verification import changed_files
from pyiscsi_target.storage.file.errors import storage_error
from pyiscsi_target.storage.filters import FilterStore
from tests.support.storage.backups import Lab, content, flip_bit, run
from tests.support.system.failing_calls import REASON, failing, raises_drive_error


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    """A lab with a full backup and a differencing one, which no test changes."""
    lab = Lab(tmp_path_factory.mktemp("chain"), {"a": {"path": "a.img"}})
    data = content(1)
    for night in (b"first", b"later"):
        data[: len(night)] = night
        (lab.directory / "a.img").write_bytes(data)
        lab.back_up("--format", "vhdx")
    return lab


@pytest.fixture
def lab(chain, tmp_path):
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    shutil.copytree(chain.destination, lab.destination)
    shutil.copytree(chain.directory, lab.directory, dirs_exist_ok=True)
    return lab


def images_of(lab):
    return [Backup.load(path).images["a"] for path in lab.backups()]


# Each question takes the full image and its child, and returns the file or directory that fails.
QUESTIONS = {
    "results": lambda old, new: (
        new.backup.path / VERIFICATION,
        lambda: read_verification(new.backup.path),
    ),
    "time": lambda old, new: (new.path, new.mtime_ns),
    "checksums": lambda old, new: (
        checksum_file(new.path),
        lambda: [*read_records(new.path, new.entry.size_bytes)],
    ),
    "parent": lambda old, new: (new.path, lambda: depends_on(new.path, old.path)),
    "config": lambda old, new: (
        new.backup.path / "config.toml",
        lambda: [*changed_files(new.backup)],
    ),
    "destinations": lambda old, new: (
        new.backup.path.parent,
        lambda: [*with_subdirectories(new.backup.path.parents[1])],
    ),
    "survivors": lambda old, new: (new.path.parent, lambda: search([new.path.parent])),
}


@pytest.mark.parametrize("name", QUESTIONS)
def test_question_about_an_unreachable_file_has_no_answer(chain, name):
    path, ask = QUESTIONS[name](*images_of(chain))
    ask()
    with failing(path), raises_drive_error():
        ask()


@pytest.mark.parametrize(
    ("name", "question"),
    [
        ("state/identities.json", lambda backup: backup.records),
        ("config.toml", lambda backup: small_file(backup, "config.toml")),
    ],
)
def test_unreachable_file_of_an_older_release_is_not_damaged(chain, name, question):
    """Those manifests have only the digests of the small files."""
    backup = Backup.load(chain.backups()[0])
    digests = {name: file_digest((backup.path / name).read_bytes())}
    backup.manifest = backup.manifest.model_copy(update={"files": {}, "file_digests": digests})
    with failing(backup.path / name), raises_drive_error():
        question(backup)


def test_manifest_is_unknown_only_if_both_copies_are_unreachable(chain):
    path = chain.backups()[0]
    first, second = (path / name for name in MANIFESTS)
    with failing(first):
        assert Backup.load(path).manifest is not None
        with failing(second), raises_drive_error():
            Backup.load(path)


def test_lock_that_cannot_be_tested_may_be_held(chain):
    old, _ = images_of(chain)
    with failing(old.path, "open"), raises_drive_error():
        require_unlocked([old.path])


def test_unreachable_directory_may_depend_on_a_backup(chain):
    old, new = chain.backups()
    with failing(old / DISKS):
        assert other_directories(new) == [old]


def test_denied_directory_may_depend_on_a_backup_only_if_it_is_a_later_backup(lab):
    old, new = lab.backups()
    (lab.destination / "private").mkdir()
    (lab.destination / "2999-01-01T00-00-00Z").mkdir()  # it has no images
    with (
        failing(old, "scandir", number=errno.EACCES),
        failing(new, "scandir", number=errno.EACCES),
        failing(lab.destination / "private", "scandir", number=errno.EACCES),
    ):
        assert (other_directories(old), other_directories(new)) == ([new], [])


def test_retention_fails_if_it_cannot_tell_whether_a_backup_is_in_use(lab, monkeypatch):
    def fail(path, *arguments, **options):
        raise storage_error(OSError(errno.EHOSTDOWN, REASON, str(path)), "open", str(path))

    old = lab.backups()
    monkeypatch.setattr("pyiscsi_target.backup.pruning.open_locked", fail)
    assert REASON in lab.back_up("--keep", 1, status=1)
    assert lab.backups()[:2] == old


class Disconnected(FilterStore):
    def read_now(self, offset_bytes, into):
        return False

    async def read(self, offset_bytes, into):
        raise storage_error(OSError(errno.EHOSTDOWN, REASON), "read", "image")


async def read_all(pieces):
    return [piece async for piece in pieces]


async def test_image_that_cannot_be_opened_is_not_damaged(chain):
    old, new = images_of(chain)
    with failing(old.path, "open"), raises_drive_error():
        await read_all(reading.read_image(new, Check(time_s=0)))


async def test_image_whose_drive_is_lost_while_it_is_read_is_not_damaged(chain, monkeypatch):
    real = reading.open_backup_image
    monkeypatch.setattr(reading, "open_backup_image", lambda image: Disconnected(real(image)))
    with raises_drive_error():
        await read_all(reading.read_image(images_of(chain)[0], Check(time_s=0)))


@pytest.fixture
def damaged(lab):
    """A child that cannot be opened, so that its data must be salvaged from it and its parent."""
    _, new = images_of(lab)
    flip_bit(new.path, 0)
    return salvage.Content(new)


@pytest.mark.parametrize("call", ["scandir", "stat", "open"])
async def test_salvage_does_not_do_without_a_parent_that_is_unreachable(lab, damaged, call):
    path = lab.destination if call == "scandir" else images_of(lab)[0].path
    with failing(path, call), raises_drive_error():
        await read_all(damaged.pieces(lambda done, total: None))


async def test_salvage_does_not_take_a_lost_drive_for_zeroes(damaged, monkeypatch):
    def fail(size):
        raise OSError(errno.EHOSTDOWN, REASON)

    @contextmanager
    def open_lost(path):
        with real(path) as file:
            file.read = fail
            yield file

    real = salvage.open_regular
    monkeypatch.setattr(salvage, "open_regular", open_lost)
    with raises_drive_error():
        await read_all(damaged.pieces(lambda done, total: None))


@pytest.mark.parametrize("call", ["scandir", "open"])
def test_backup_is_not_verified_without_its_relatives(lab, call):
    old, new = images_of(lab)
    path = lab.destination if call == "scandir" else checksum_file(new.path)
    flip_bit(old.path, old.path.read_bytes().index(content(1)[70_000:70_100]))
    with failing(path, call):
        assert REASON in run("backups", "verify", old.backup.path, status=1)
