"""Documents after crashes and damage: each of the two files alone has the last version."""

import errno
import json
import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from threading import Event, Thread, current_thread

import pytest

from pyiscsi_target.state import state_file
from pyiscsi_target.state.state_file import SPACE_BYTES
from pyiscsi_target.state.store import (
    DamagedState,
    StateError,
    StateReader,
    StateStore,
    is_in_use,
)
from pyiscsi_target.storage.file import os_lock as lock
from pyiscsi_target.util import durability
from pyiscsi_target.util.durability import sync_directory, sync_file
from tests.support.system.capabilities import CHOWN, needs
from tests.support.system.small_file_system import fill_up, small_file_system

FIRST, SECOND, THIRD = ({"generation": n, "keys": {"b": [1], "a": None}} for n in (1, 2, 3))
FILES = ("identities.json", "identities.json.1")
each_file = pytest.mark.parametrize("file", FILES)


@pytest.fixture
def store(tmp_path):
    opened = StateStore(tmp_path / "deep" / "state")
    yield opened
    opened.close()


def test_a_document_that_was_never_saved(store):
    assert store.load("identities") is None


def test_save_and_load(store):
    store.save("identities", FIRST)
    store.save("other", THIRD)
    store.save("identities", SECOND)
    assert store.load("identities") == SECOND
    assert store.load("other") == THIRD


@pytest.mark.skipif(os.name != "posix", reason="permission bits are POSIX")
def test_files_are_private(store):
    store.save("identities", FIRST)
    assert stat.S_IMODE(store.directory.stat().st_mode) == 0o700
    assert {stat.S_IMODE(file.stat().st_mode) for file in store.directory.iterdir()} == {0o600}


@needs(CHOWN)
def test_what_root_saves_belongs_to_the_user_of_the_server(tmp_path):
    os.chown(tmp_path, 1234, 1235)
    store = StateStore(tmp_path)
    store.save("identities", FIRST)
    store.close()
    owners = {(file.stat().st_uid, file.stat().st_gid) for file in tmp_path.iterdir()}
    assert owners == {(1234, 1235)}


# Damage


DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "flip": lambda content: content.replace(b'"generation": 2', b'"generation": 3'),
    "flip in the sequence": lambda content: content.replace(b'"sequence": 2', b'"sequence": 3'),
    "flip in the format": lambda content: content.replace(b'"format": 2', b'"format": 3'),
    "truncate": lambda content: content[:40],
    "empty": lambda content: b"",
    "not JSON": lambda content: b"\xff\x00",
    "zeroes": lambda content: bytes(len(content)),
    "deep": lambda content: b"[" * 100_000,
    "digits": lambda content: b"1" * 5000,
}


def damage(path, how):
    content = path.read_bytes()
    damaged = DAMAGES[how](content)
    assert damaged != content
    path.write_bytes(damaged)


@each_file
@pytest.mark.parametrize("how", DAMAGES)
def test_either_file_alone_has_the_last_version(store, file, how, caplog):
    store.save("identities", FIRST)
    store.save("identities", SECOND)
    damage(store.directory / file, how)
    assert StateReader(store.directory).load("identities") == SECOND
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert logged == [("WARNING", "state_file_damaged")]


@each_file
@pytest.mark.parametrize("how", [*DAMAGES, "remove"])
def test_loading_repairs_a_damaged_file(store, file, how):
    store.save("identities", FIRST)
    store.save("identities", SECOND)
    path = store.directory / file
    if how == "remove":
        path.unlink()
    else:
        damage(path, how)
    assert store.load("identities") == SECOND
    for other in FILES:
        if other != file:
            (store.directory / other).unlink()
    assert store.load("identities") == SECOND


def test_both_files_damaged(store):
    store.save("identities", FIRST)
    for file in FILES:
        damage(store.directory / file, "truncate")
    with pytest.raises(DamagedState, match=r"identities\.json: .*identities\.json\.1: "):
        store.load("identities")
    store.create("identities", SECOND)
    with pytest.raises(DamagedState):
        store.load("identities")
    store.save("identities", THIRD)
    assert store.load("identities") == THIRD


@each_file
def test_a_file_of_a_newer_version_is_not_damaged(store, file):
    """The error says what to do, although the other file could be read."""
    store.save("identities", FIRST)
    envelope = json.loads((store.directory / file).read_bytes())
    del envelope["sha256"]
    envelope |= {"format": 3, "sequence": 9, "more": []}
    envelope["sha256"] = state_file._digest(envelope)
    (store.directory / file).write_text(json.dumps(envelope))
    expected = (
        rf"/{file}: was written in format 3 by a newer version .* reads formats up to 2\. Use"
    )
    for use in (store.load, lambda name: store.save(name, SECOND)):
        with pytest.raises(StateError, match=expected) as raised:
            use("identities")
        assert not isinstance(raised.value, DamagedState)


def test_a_file_that_cannot_be_opened_is_not_damaged(store, monkeypatch):
    store.save("identities", FIRST)

    def read(_path):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(state_file, "read_file", read)
    with pytest.raises(StateError, match=r"identities\.json: Too many open files") as raised:
        store.load("identities")
    assert not isinstance(raised.value, DamagedState)


# Crashes


class Crash(BaseException):
    """Simulates the death of the process: no handler catches it."""


def contents(directory):
    return {file: (directory / file).read_bytes() for file in FILES}


def test_a_loss_of_power_leaves_the_old_or_the_new_version(store):
    """Any part of the file that is being written may be on the disk."""
    store.save("identities", FIRST)
    before = contents(store.directory)
    order: list[str] = []
    write = state_file.write_copy

    def noted(path, content):
        order.append(path.name)
        write(path, content)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_file, "write_copy", noted)
        store.save("identities", SECOND)
    after = contents(store.directory)
    assert sorted(order) == list(FILES)
    on_medium = dict(before)
    for file in order:
        old, new = before[file], after[file]
        for cut in (0, 1, 60, 150, 200, 512, len(new)):
            for torn in (new[:cut] + old[cut:], old[:cut] + new[cut:], bytes(cut) + new[cut:]):
                for name, content in (on_medium | {file: torn}).items():
                    (store.directory / name).write_bytes(content)
                found = store.load("identities")
                assert found in ((FIRST, SECOND) if file == order[0] else (SECOND,))
                for one in FILES:  # both are sound again
                    assert state_file.read_copy(store.directory / one).document == found
        on_medium[file] = new


@pytest.mark.parametrize("before", [[], [FIRST]], ids=["new", "known"])
@pytest.mark.parametrize("large", [False, True])
def test_a_killed_process_leaves_the_old_or_the_new_version(store, monkeypatch, before, large):
    new = {"text": "x" * SPACE_BYTES} if large else SECOND
    allowed = [*(before or [None]), new]
    for step in range(100):
        for path in store.directory.glob("identities*"):
            path.unlink()
        for document in before:
            store.save("identities", document)
        with monkeypatch.context() as patch:
            count_steps(patch, step, Crash())
            try:
                store.save("identities", new)
            except Crash:
                pass
            else:
                break
        assert store.load("identities") in allowed
        store.save("identities", THIRD)
        assert store.load("identities") == THIRD
    assert step >= 4


def count_steps(patch, last, error):
    """Let the given number of system calls succeed, and the next one fail."""
    steps = 0

    def counted(call):
        def run(*args, **kwargs):
            nonlocal steps
            steps += 1
            if steps == last + 1:
                raise error
            return call(*args, **kwargs)

        return run

    patch.setattr(state_file, "_write", counted(state_file._write))
    patch.setattr(state_file, "sync_file", counted(sync_file))
    patch.setattr(durability, "sync_file", counted(sync_file))
    patch.setattr(durability, "sync_directory", counted(sync_directory))
    patch.setattr(Path, "replace", counted(Path.replace))


# Threads


@pytest.mark.slow
def test_a_load_during_a_save(store, monkeypatch):
    """Disks that are opened at the same time use the same document."""
    store.save("identities", FIRST)
    loading = Thread(target=store.load, args=("identities",))
    loaded, saved = Event(), Event()
    write = state_file._write

    def write_slowly(file, content):
        if current_thread() is loading:  # it mends what it takes for damage
            loaded.set()
            saved.wait()
        elif loading.ident is None:
            write(file, content[: len(content.rstrip()) // 2])
            file.seek(0)
            loading.start()
            loaded.wait(0.2)  # in vain, for it has to wait for the save
        write(file, content)

    monkeypatch.setattr(state_file, "_write", write_slowly)
    store.save("identities", SECOND)
    saved.set()
    loading.join()
    assert store.load("identities") == SECOND
    for file in FILES:
        assert state_file.read_copy(store.directory / file).document == SECOND


def test_a_closed_store_saves_nothing(store):
    """A thread may still run when another server already uses the directory."""
    store.save("identities", FIRST)
    store.close()
    with pytest.raises(StateError, match="is closed"):
        store.save("identities", SECOND)
    assert store.load("identities") == FIRST


# Saves that fail


@each_file
@pytest.mark.parametrize("before", [[], [FIRST], [FIRST, SECOND]])
@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("call", ["_write", "sync_file"])
def test_a_failed_save_keeps_the_old_version(store, monkeypatch, file, before, large, call):
    """Also after a restart, although one file may already have the new version."""
    for document in before:
        store.save("identities", document)
    new = {"text": "x" * SPACE_BYTES} if large else THIRD
    written = ""
    write, works = state_file.write_copy, getattr(state_file, call)

    def noted(path, content):
        nonlocal written
        written = path.name
        write(path, content)

    def fail(target, *args, **kwargs):
        torn = [args[0][:200]] if call == "_write" else args
        works(target, *(torn if written == file else args), **kwargs)
        if written == file:
            raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(state_file, "write_copy", noted)
        patch.setattr(state_file, call, fail)
        if call == "sync_file":
            patch.setattr(durability, call, fail)
        with pytest.raises(StateError, match=f"/{file}: Input/output error"):
            store.save("identities", new)
    expected = before[-1] if before else None
    assert StateReader(store.directory).load("identities") == expected
    assert store.load("identities") == expected
    store.save("identities", new)
    assert store.load("identities") == new
    assert {path.name for path in store.directory.iterdir()} == {*FILES, "lock"}


def test_a_disk_error_is_repaired_with_a_new_file(store, monkeypatch):
    """Linux reports a failed write-back only once, so the old file cannot be trusted."""
    store.save("identities", FIRST)
    first = store.directory / FILES[0]
    inode = first.stat().st_ino
    with monkeypatch.context() as patch:
        count_steps(patch, 1, OSError(5, "Input/output error"))
        store.save("identities", SECOND)
    assert first.stat().st_ino != inode
    for file in FILES:
        assert state_file.read_copy(store.directory / file).document == SECOND


def test_a_failed_save_of_a_damaged_document(store, monkeypatch):
    """A damaged document must not become one that was never saved."""
    store.save("identities", FIRST)
    for file in FILES:
        damage(store.directory / file, "truncate")
    write = state_file.write_copy

    def fail(path, content):
        if path.name == FILES[1]:
            raise OSError(5, "Input/output error")
        write(path, content)

    with monkeypatch.context() as patch:
        patch.setattr(state_file, "write_copy", fail)
        with pytest.raises(StateError):
            store.save("identities", SECOND)
    with pytest.raises(DamagedState, match="its content is lost"):
        store.load("identities")


def test_deleted_files_are_created_again(store):
    store.save("identities", FIRST)
    for file in FILES:
        (store.directory / file).unlink()
    store.save("identities", SECOND)
    (store.directory / FILES[0]).unlink()
    assert store.load("identities") == SECOND


def test_a_directory_that_was_replaced_is_not_written_to(store):
    """An unmounted file system leaves an empty directory, in which the data would be lost."""
    store.save("identities", FIRST)
    store.directory.rename(store.directory.with_name("elsewhere"))
    store.directory.mkdir()
    with pytest.raises(StateError, match="was replaced while the server was running"):
        store.save("identities", SECOND)
    assert not list(store.directory.iterdir())


# Space


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs"])
def test_saving_on_a_full_disk(tmp_path, kind):
    with small_file_system(tmp_path, kind) as mounted:
        store = StateStore(mounted / "state")
        try:
            store.create("known", FIRST)
            fill_up(mounted)
            with pytest.raises(StateError, match="No space left"):
                store.create("new", FIRST)
            assert store.load("new") is None
            growing = {"keys": ["0123456789abcdef"] * 1400}
            for document in (SECOND, growing, THIRD):
                store.save("known", document)
                assert store.load("known") == document
            with pytest.raises(StateError, match="No space left"):
                store.save("known", {"text": "x" * SPACE_BYTES})
            assert store.load("known") == THIRD
        finally:
            store.close()


# Files of the format before, which had one file and its previous version beside it


OLD = Path(__file__).parent / "state_format_1"


@pytest.fixture
def old(tmp_path):
    """Files of the old format: `SECOND` has the last version, `FIRST` the previous one."""
    return Path(shutil.copytree(OLD, tmp_path / "old"))


def load_once(directory):
    store = StateStore(directory)
    try:
        return store.load("identities")
    finally:
        store.close()


def test_files_of_the_old_format(old):
    assert StateReader(old).load("identities") == SECOND
    assert load_once(old) == SECOND
    for file in FILES:
        assert state_file.read_copy(old / file) == state_file.Copy(1, SECOND)


def test_an_older_server_refuses_the_new_format(old):
    """It accepts only files with format 1 and a digest of their content."""
    load_once(old)
    for file in FILES:
        assert json.loads((old / file).read_bytes())["format"] != 1


def test_an_old_backup_is_not_used(old):
    (old / FILES[0]).write_text("{")
    for _ in range(2):
        with pytest.raises(DamagedState, match="only the previous version"):
            load_once(old)
    (old / FILES[0]).unlink()
    with pytest.raises(DamagedState, match="only the previous version"):
        load_once(old)


def test_an_old_server_that_was_killed_between_its_two_renames(old):
    """Then the last version has the name of the previous one."""
    (old / FILES[0]).rename(old / FILES[1])
    (old / "identities.json.tmp").write_text("any")
    assert load_once(old) == SECOND
    assert {path.name for path in old.iterdir()} == {*FILES, "lock"}


@pytest.mark.parametrize("renaming", [False, True])
def test_a_crash_during_the_first_save_in_the_new_format(old, monkeypatch, renaming):
    if renaming:
        (old / FILES[0]).rename(old / FILES[1])
        (old / "identities.json.tmp").write_text("any")
    before = Path(shutil.copytree(old, old.with_name("before")))
    for step in range(100):
        shutil.rmtree(old)
        shutil.copytree(before, old)
        with monkeypatch.context() as patch:
            count_steps(patch, step, Crash())
            try:
                load_once(old)
            except Crash:
                assert StateReader(old).load("identities") == SECOND
            else:
                break
        assert load_once(old) == SECOND
    assert step == 8


# The directory


@pytest.mark.skipif(os.name != "posix", reason="directories are synced on POSIX")
def test_a_new_directory_is_durable(tmp_path, monkeypatch):
    synced: list[int] = []
    fsync = os.fsync

    def noted(descriptor):
        synced.append(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", noted)
    StateStore(tmp_path / "deep" / "state").close()
    assert set(synced) == {tmp_path.stat().st_ino, (tmp_path / "deep").stat().st_ino}
    StateStore(tmp_path / "deep" / "state").close()
    assert len(synced) == 2


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="no advisory locks here")
def test_a_directory_belongs_to_one_server(tmp_path):
    first = StateStore(tmp_path)
    with pytest.raises(StateError, match="another server"):
        StateStore(tmp_path)
    first.close()
    first.close()
    StateStore(tmp_path).close()


def test_who_asks_is_no_server_to_others(tmp_path, monkeypatch):
    """`report` asks in several threads at once."""
    StateStore(tmp_path).close()
    meanwhile: list[bool] = []

    def lock_and_ask(descriptor, *, shared):
        locked = lock.try_lock(descriptor, shared=shared)
        monkeypatch.undo()
        meanwhile.append(is_in_use(tmp_path))
        return locked

    monkeypatch.setattr("pyiscsi_target.state.store.try_lock", lock_and_ask)
    assert not is_in_use(tmp_path)
    assert meanwhile == [False]


def test_a_directory_that_cannot_be_locked(tmp_path, monkeypatch):
    monkeypatch.setattr(lock, "fcntl", None)
    with pytest.raises(StateError, match="No locks available"):
        StateStore(tmp_path)


def test_a_directory_that_cannot_be_created(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="state_dir"):
        StateStore(tmp_path / "file" / "state")
