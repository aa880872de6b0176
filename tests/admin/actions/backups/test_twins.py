"""Two copies of a lab on different machines share a destination."""

import shlex
import shutil
from contextlib import contextmanager

import pytest

from pyiscsi_target.admin.actions.backups import twins
from pyiscsi_target.backup import writing
from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.config.load import load_config
from tests.support.storage.backups import Lab, run


@pytest.fixture
def lab(tmp_path):
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    (lab.directory / "a.img").write_bytes(bytes(4096))
    lab.back_up()
    shutil.copytree(lab.directory, tmp_path / "twin")
    return lab


@contextmanager
def on_host(name, machine=()):
    with pytest.MonkeyPatch.context() as patch:
        for module in (twins, writing):
            patch.setattr(module, "gethostname", lambda: name)
        patch.setattr(twins, "this_machine", lambda: machine)
        yield


@contextmanager
def as_twin(lab):
    """Put the copy at the lab's own path, as it is on the other machine."""
    twin = lab.directory.with_name("twin")
    own = lab.directory.rename(lab.directory.with_name("own"))
    twin.rename(lab.directory)
    with on_host("colleague"):
        yield
    lab.directory.rename(twin)
    own.rename(lab.directory)


def test_twin_that_comes_second_refuses_the_destination(lab):
    lab.back_up()
    with as_twin(lab):
        assert "also backs up there" in lab.back_up("--keep", 1, status=1)
    assert len(lab.backups()) == 2


def test_twin_that_comes_first_deletes_only_its_own_backups(lab):
    (mine,) = lab.backups()
    with as_twin(lab):
        for _ in range(2):
            lab.back_up("--keep", 1)
    kept, his = lab.backups()
    assert kept == mine
    refusal = run("backups", "restore", lab.config, lab.destination, "a", status=1)
    assert "colleague" in refusal
    assert str(mine) in refusal.partition("run: ")[2]
    assert "colleague" in run("backups", "restore", lab.config, his, "a", "--dry-run")
    refusal = lab.back_up("--keep", 1, status=1)
    run(*shlex.split(refusal.partition("run: pyiscsi-target")[2]))
    lab.back_up("--keep", 1)
    assert [backup in lab.backups() for backup in (mine, his)] == [False, True]


def test_new_container_with_the_same_state_directory_goes_on_pruning(lab):
    with on_host("container"):
        lab.back_up("--keep", 1)
    assert len(lab.backups()) == 1


@pytest.mark.parametrize(
    ("setting", "is_foreign"), [(None, True), ("moves", False), ("gateways", False)]
)
def test_identical_drive_on_another_machine_is_a_twin_unless_it_fails_over(
    lab, setting, is_foreign
):
    with on_host("one", ["first"]):
        lab.back_up()
    config = load_config(lab.config)
    if setting == "moves":
        config = config.model_copy(
            update={"server": config.server.model_copy(update={"moves": True})}
        )
    elif setting == "gateways":
        config = config.model_copy(update={"gateways": {"one": None, "two": None}})
    with on_host("one" if is_foreign else "two", ["second"]):
        server = twins.this_server(config)
        assert server.is_foreign(Backup.load(lab.backups()[-1]).manifest) == is_foreign
