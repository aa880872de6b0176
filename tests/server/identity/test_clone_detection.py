"""A copied state directory is detected, but a moved or restored one is not a copy."""

import shutil
from collections.abc import Callable

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import DiskConfig
from pyiscsi_target.disks.identity.identities import identities_of, regenerate_identities
from pyiscsi_target.server.identity.clone_detection import this_machine, why_copied
from pyiscsi_target.state.store import StateStore
from tests.support.servers.live import config_of, serving

DISKS = {name: DiskConfig.model_validate({"path": f"/{name}"}) for name in ("a", "b")}
HERE = ["machine", "card 1", "card 2"]

Start = Callable[..., str | None]


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a server in `name`, and returns why it is a copy."""

    def started(name, machine=HERE, *, moves=False):
        store = StateStore(tmp_path / name)
        identities_of(DISKS, store)
        why = why_copied(store, DISKS, machine, moves=moves)
        store.close()
        return why

    assert started("lab") is None
    return started


def test_copy_is_reported_until_all_identities_are_regenerated(start, tmp_path):
    shutil.copytree(tmp_path / "lab", tmp_path / "copy")
    for _ in range(2):  # the warning persists
        assert start("lab") is None
        assert start("copy") == f"the disks recorded in {tmp_path / 'lab'} have the same identities"
    store = StateStore(tmp_path / "copy")
    before = identities_of(DISKS, store)
    regenerated = regenerate_identities({"a": DISKS["a"]}, store)
    assert regenerated == {"a": (before["a"], identities_of(DISKS, store)["a"])}
    assert regenerated["a"][0].naa != regenerated["a"][1].naa
    assert regenerated["a"][0].serial != regenerated["a"][1].serial
    store.close()
    assert start("copy") is not None  # the other disk
    store = StateStore(tmp_path / "copy")
    regenerate_identities(DISKS, store)
    store.close()
    assert start("copy") is None
    assert start("lab") is None


def test_moved_directory_is_not_a_copy(start, tmp_path):
    (tmp_path / "lab").rename(tmp_path / "moved")
    assert start("moved") is None
    shutil.copytree(tmp_path / "moved", tmp_path / "lab")  # the new path is recorded
    assert start("moved") is None
    assert start("lab") is not None


def test_restored_directory_is_not_a_copy(start, tmp_path):
    shutil.copytree(tmp_path / "lab", tmp_path / "backup")
    shutil.rmtree(tmp_path / "lab")
    shutil.copytree(tmp_path / "backup", tmp_path / "lab")
    assert start("lab") is None


def test_link_to_the_directory_is_not_a_copy(start, tmp_path):
    (tmp_path / "link").symlink_to("lab")
    assert start("link") is None


@pytest.mark.parametrize(
    ("machine", "is_other"),
    [
        (HERE, False),
        (["machine", "card 2", "card 3"], False),  # one network card was replaced
        (["machine"], False),
        ([], False),  # in a container
        (["machine", "card 3"], True),  # a clone
        (["other", "card 1"], True),
    ],
)
def test_other_machine_is_reported_once(start, machine, is_other):
    """The directory may have been moved there."""
    why = start("lab", machine)
    assert (why is not None and "another machine" in why) == is_other
    assert start("lab", machine) is None


def test_moves_allows_two_machines_to_alternate(start, tmp_path):
    """Only a third machine or another path indicates a copy."""
    other, third = ["other", "card 3"], ["third", "card 4"]
    for machine in (other, HERE, HERE, other, HERE):
        assert start("lab", machine, moves=True) is None
    shutil.copytree(tmp_path / "lab", tmp_path / "copy")
    assert "may still be on the other machine" in str(start("copy", other, moves=True))
    assert "two other machines" in str(start("lab", third, moves=True))
    assert start("lab", HERE, moves=True) is None
    assert start("lab", third, moves=True) is None  # it has replaced the other one
    assert start("lab", HERE) is not None


def test_machine_fingerprint_is_stable():
    assert this_machine() == this_machine()


@pytest.mark.slow
async def test_server_logs_one_warning_for_a_copied_directory(tmp_path):
    lab, copy = tmp_path / "lab", tmp_path / "copy"
    lab.mkdir()
    async with serving(config_of(lab), lab) as live:
        await live.until((lab / "state" / "place.json.1").exists)
        assert not live.events("identities_copied")
    shutil.copytree(lab, copy, ignore=shutil.ignore_patterns("control"))  # a socket
    async with serving(load_config(copy / "config.toml"), copy) as live:
        await live.until(lambda: bool(live.events("identities_copied")))
        (warning,) = live.events("identities_copied")
    assert warning["reason"] == f"the disks recorded in {lab}/state have the same identities"
    assert "pyiscsi-target disk new-identity --all" in warning["hint"]
