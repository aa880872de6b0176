"""The plan of a reload, computed without a server."""

from typing import Any

import pytest

from pyiscsi_target.config.model import Config, DiskConfig
from pyiscsi_target.config.tables.fields import Effect, keys_with
from pyiscsi_target.server.reload.plan import (
    DiskUse,
    OpenSession,
    Plan,
    SessionEffect,
    effect_on,
    make_plan,
)
from tests.support.servers.live import MIB, config_of

ONE, TWO = "iqn.2026-11.example.test:one", "iqn.2026-11.example.test:two"
NODE_A, NODE_B = "iqn.2026-11.example.test:a", "iqn.2026-11.example.test:b"
Tables = dict[str, Any]


def tables(disks=None, targets=None, **server):
    """Return the tables for two disks in two targets, with these overrides."""
    return {
        "server": {"portals": ["127.0.0.1:3260"], **server},
        "disks": {name: {"path": f"{name}.img"} for name in "ab"} | dict(disks or {}),
        "targets": {
            ONE: {"luns": {0: "a"}, "initiators": [NODE_A, NODE_B]},
            TWO: {"luns": {0: "b"}, "initiators": [NODE_A]},
        }
        | dict(targets or {}),
    }


SESSIONS = [
    OpenSession(NODE_A, "192.0.2.1", ONE, {0: "a"}),
    OpenSession(NODE_B, "192.0.2.2", ONE, {0: "a"}),
    OpenSession(NODE_A, "192.0.2.1", TWO, {0: "b"}),
]
USE = {
    "a": DiskUse(64 * MIB, (NODE_A, NODE_B)),
    "b": DiskUse(64 * MIB, (NODE_A,)),
}


def plan(tmp_path, after, use=USE):
    before: Config = config_of(tmp_path, **tables())
    return make_plan(before, config_of(tmp_path, **after), use, SESSIONS)


def without(what, kind, name):
    return {**what, kind: {key: table for key, table in what[kind].items() if key != name}}


def test_the_same_config_changes_nothing(tmp_path):
    assert plan(tmp_path, tables()) == Plan(())


def test_changed_kind_reports_that_the_image_is_not_converted(tmp_path):
    fixed = {"path": "a.img", "size": 64 * MIB, "kind": "fixed"}
    (change,) = plan(tmp_path, tables(disks={"a": fixed})).changes
    assert "disk convert" in change.report()["details"][-1]


def test_only_affected_sessions_are_listed(tmp_path):
    targets = {ONE: {"luns": {0: "a"}, "initiators": [NODE_A]}}
    found = plan(tmp_path, tables(targets=targets))
    assert not found.harmful
    assert [change.report() for change in found.changes] == [
        {
            "action": "changed",
            "what": f"target {ONE}",
            "details": [f"initiators: -{NODE_B}"],
            "sessions": [f"{NODE_B} at 192.0.2.2 must log out"],
            "kind": "target",
            "name": ONE,
            "differences": [
                {
                    "key": "initiators",
                    "before": None,
                    "after": None,
                    "removed": [{"key": None, "value": NODE_B}],
                    "added": [],
                }
            ],
            "description": [
                f'Target "{ONE}" will be changed',
                f"{NODE_B} will be removed from the allowed initiators",
            ],
        }
    ]


def test_removing_a_target_and_its_disk_in_use_is_harmful(tmp_path):
    after = without(without(tables(), "targets", TWO), "disks", "b")
    found = plan(tmp_path, after)
    assert [(change.action, change.what) for change in found.changes] == [
        ("removed", "disk b"),
        ("removed", f"target {TWO}"),
    ]
    assert found.changes[1].sessions == (f"{NODE_A} at 192.0.2.1 must log out",)
    ((key, why),) = found.harmful
    assert key == ("disks", "b")
    assert NODE_A in why


@pytest.mark.parametrize(
    ("disk", "use", "harm"),
    [
        ({"path": "a.img", "size": "1 GiB"}, USE["a"], ""),
        ({"path": "a.img", "write_cache": False}, USE["a"], ""),
        ({"path": "other.img"}, USE["a"], NODE_A),
        ({"path": "a.img", "read_only": True}, USE["a"], NODE_A),
        ({"path": "a.img", "serial": "X"}, DiskUse(MIB, reserved=True), "reserved"),
        ({"path": "other.img"}, DiskUse(MIB), ""),
        ({"path": "other.img"}, DiskUse(None, (NODE_A,)), ""),  # it is not ready
    ],
)
def test_reopening_a_disk_in_use_is_harmful(tmp_path, disk, use, harm):
    found = plan(tmp_path, tables(disks={"a": disk}), {**USE, "a": use})
    assert [change.what for change in found.changes] == ["disk a"]
    assert not found.impossible
    assert bool(found.harmful) is bool(harm)
    assert all(harm in why for _, why in found.harmful)


def test_state_directory_and_smaller_size_cannot_be_reloaded(tmp_path):
    after = tables(disks={"a": {"path": "a.img", "size": MIB}}, state_dir="elsewhere")
    (state_dir, restart), (size, smaller) = plan(tmp_path, after).impossible
    assert state_dir == ("server", "state_dir")
    assert "restart the server" in restart
    assert size == ("disks", "a", "size")
    assert 'size = "64 MiB"' in smaller


def test_secrets_are_not_shown(tmp_path):
    (tmp_path / "secret").write_text("not-for-the-log")
    chap = {"chap": {"user": "u", "secret_file": "secret"}}
    after = tables(targets={TWO: {"luns": {0: "b"}, "initiators": [NODE_A], **chap}})
    (change,) = plan(tmp_path, after).changes
    assert change.report()["details"] == [f"chap: +u ({tmp_path / 'secret'})"]


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ({0: "a", 1: "b"}, SessionEffect.STAYS),
        ({0: "a", 1: "b", 2: "c"}, SessionEffect.GETS_LUNS),
        ({1: "b"}, SessionEffect.GETS_LUNS),
        ({0: "b", 1: "a"}, SessionEffect.LOGS_IN_AGAIN),
        ({0: "a", 1: "b", 3: "x"}, SessionEffect.GETS_LUNS),
        ({0: "a", 1: "b", 3: "y"}, SessionEffect.LOGS_IN_AGAIN),
        (None, SessionEffect.ENDS),
    ],
)
def test_lun_changes_decide_what_happens_to_a_session(after, expected):
    session = OpenSession(NODE_A, "192.0.2.1", ONE, {0: "a", 1: "b"}, lost_luns={3: "x", 1: "b"})
    assert effect_on(session, after) is expected


def test_only_known_disk_keys_can_change_without_reopening():
    """Add a new key here, or mark it with `Reopens`."""
    live = DiskConfig.model_fields.keys() - set(keys_with(Effect.REOPENS, DiskConfig))
    assert live == {
        "close_when_unmapped",
        "size_bytes",
        "kind",
        "data_pool",
        "physical_block_size",
        "multi_writer",
        "write_cache",
        "thin",
        "removable",
        "space_warning",
        "max_iops",
        "max_throughput",
        "copy_offload",
        "odx",
        "ignore_children",
        "description",
        "space_limit",
        "revision",
    }
