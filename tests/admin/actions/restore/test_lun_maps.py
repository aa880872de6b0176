"""A deleted disk returns to the initiators' own LUN maps, but nobody gains access to it."""

import pytest
import tomlkit

from pyiscsi_target.config.load import load_config
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, run

NODE1, NODE2, NODES = (f"iqn.2026-11.lab.example:node{suffix}" for suffix in "12*")


def rule(name, **luns):
    return {"name": name, "luns": {str(lun): disk for disk, lun in luns.items()}}


def restored(tmp_path, before, after=None, *, luns=None, options=()):
    """Delete disk "a", and restore it. Return the LUN map of each rule, and the output.

    `before` are the rules in the backup, and `after` replaces them before the restore.
    """
    lab = Lab(tmp_path, luns=luns, target={"initiators": before})
    lab.back_up()
    run("disk", "detach", "a", "--force", "--config", lab.config)
    (lab.directory / "a.img").unlink()
    if after is not None:
        document = tomlkit.parse(lab.config.read_text())
        document["targets"][TARGET]["initiators"] = after
        lab.config.write_text(tomlkit.dumps(document))
    output = run("backups", "restore", lab.config, lab.destination, "a", "--alone", *options)
    rules = load_config(lab.config).targets[TARGET].initiators
    return [one.luns for one in rules], output


def test_disk_returns_only_to_the_maps_that_had_it(tmp_path):
    two_patterns = "iqn.2026-11.other:a* iqn.2026-11.other:b*"
    maps, output = restored(tmp_path, [two_patterns, rule(NODE1, b=0), rule(NODES, a=3)])
    assert maps == [None, None, {0: "b"}, {3: "a"}]
    assert f"LUN 3 for {NODES}" in output
    assert "not added" not in output
    assert output.count("has no LUN 0") == 1


@pytest.mark.slow
def test_disk_that_only_one_node_had_stays_hidden_from_the_others(tmp_path):
    before, options = [rule(NODE1, a=0), NODE2], ("--name", "new")
    maps, output = restored(tmp_path, before, luns={0: "b"}, options=options)
    assert maps == [{0: "new"}, None]
    assert load_config(tmp_path / "lab" / "config.toml").targets[TARGET].luns == {0: "b"}
    assert "without a target" not in output


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(
            [rule(NODE1, b=0), rule(NODES, a=0)], [rule(NODES)], [{}], id="exception removed"
        ),
        pytest.param(
            [rule(NODE1, b=0), rule(NODES, a=0)],
            [rule(NODES), rule(NODE1, b=0)],
            [{}, {0: "b"}],
            id="reordered",
        ),
        pytest.param([rule(NODE1, a=0)], [rule(NODE1, b=0)], [{0: "b"}], id="LUN taken"),
        pytest.param([rule(NODE1, a=0)], [NODE1], [None], id="map removed"),
    ],
)
def test_changed_entry_is_left_alone_with_a_warning(tmp_path, before, after, expected):
    maps, output = restored(tmp_path, before, after, luns={0: "b"})
    assert maps == expected
    assert "not added to the LUN map of iqn." in output


@pytest.mark.slow
def test_node_that_was_denied_since_the_backup_is_not_allowed_again(tmp_path):
    maps, _ = restored(tmp_path, [rule(NODE1, a=0)], [rule(NODE2)])
    assert maps == [{}]
