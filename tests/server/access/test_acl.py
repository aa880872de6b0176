"""Which initiators a target allows."""

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.iscsi.keys import Limits as EngineLimits
from pyiscsi_target.server.access.acl import ConfiguredTargets, Source, credentials, engine_limits
from tests.support.servers.live import config_of

CONFIG = """
[disks.a]
path = "ram:"
size = 512
[disks.b]
path = "ram:"
size = 512

[targets."iqn.2026-11.lab.example:closed"]
luns = { 0 = "a" }

[targets."iqn.2026-11.lab.example:named"]
luns = { 0 = "a", 1 = "b" }
initiators = [
    { name = "iqn.1991-05.com.microsoft:node3.lab", luns = { 7 = "b" } },
    "iqn.1991-05.com.microsoft:*.lab",
    { name = "iqn.1994-05.com.redhat:*", address = "192.0.2.0/24" },
    "2001:db8::/32",
]

[targets."iqn.2026-11.lab.example:open"]
luns = { 0 = "b" }
initiators = ["*"]
"""
CLOSED, NAMED, OPEN = (f"iqn.2026-11.lab.example:{name}" for name in ("closed", "named", "open"))
BOTH = {0: "a", 1: "b"}


@pytest.fixture
def targets(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(CONFIG)
    return ConfiguredTargets(load_config(path))


@pytest.mark.parametrize(
    ("initiator", "address", "luns"),
    [
        ("iqn.1991-05.com.microsoft:node1.lab", "198.51.100.1", BOTH),
        ("IQN.1991-05.com.Microsoft:NODE1.lab", "198.51.100.1", BOTH),
        ("iqn.1991-05.com.microsoft:node3.lab", "198.51.100.1", {7: "b"}),
        ("iqn.1991-05.com.microsoft:node1.other", "198.51.100.1", None),
        ("iqn.1994-05.com.redhat:x", "192.0.2.9", BOTH),
        ("iqn.1994-05.com.redhat:x", "::ffff:192.0.2.9", BOTH),
        ("iqn.1994-05.com.redhat:x", "192.0.3.9", None),
        ("iqn.1993-08.org.debian:x", "192.0.2.9", None),
        ("iqn.1993-08.org.debian:x", "2001:db8::9", BOTH),
        ("iqn.1993-08.org.debian:x", "2001:db9::9", None),
        ("iqn.1993-08.org.debian:x", "", None),
        ("", "192.0.2.9", None),
        ("*", "192.0.2.9", None),
    ],
)
def test_the_first_matching_rule_decides(targets, initiator, address, luns):
    assert targets.luns_for(NAMED, initiator, Source(address)) == luns


def test_target_without_rules_allows_nobody(targets):
    assert (
        targets.luns_for(CLOSED, "iqn.1991-05.com.microsoft:node1.lab", Source("127.0.0.1")) is None
    )


def test_unknown_target_allows_nobody(targets):
    assert targets.luns_for("iqn.2026-11.lab.example:none", "iqn.x", Source("127.0.0.1")) is None
    assert targets.get("iqn.2026-11.lab.example:none") is None


def test_target_names_are_case_insensitive(targets):
    assert targets.luns_for(OPEN.upper(), "iqn.x", Source("127.0.0.1")) == {0: "b"}
    assert targets.get(OPEN.upper()) is targets.get(OPEN) is not None


def test_discovery_shows_only_targets_that_allow_the_initiator(targets):
    assert targets.visible_targets("iqn.1993-08.org.debian:x", Source("192.0.2.9")) == [OPEN]
    assert targets.visible_targets("iqn.1994-05.com.redhat:x", Source("192.0.2.9")) == [NAMED, OPEN]


def test_config_is_converted_to_engine_credentials_and_limits(tmp_path):
    for name in ("one", "two"):
        (tmp_path / name).write_text(f"secret-number-{name}")
    (tmp_path / "config.toml").write_text(
        '[targets."iqn.2026-11.lab.example:x"]\n'
        'chap = { user = "u", secret_file = "one" }\n'
        'mutual_chap = { user = "t", secret_file = "two" }\n'
        'header_digest = "required"\n'
        'data_digest = "off"\n'
        "limits.max_outstanding_r2t = 3\n"
        '[targets."iqn.2026-11.lab.example:y"]\n'
    )
    first, second = load_config(tmp_path / "config.toml").targets.values()
    secrets = b"secret-number-one", b"secret-number-two"
    assert credentials(first) == (Credentials("u", secrets[0], "t", secrets[1]),)
    assert credentials(second) == ()
    limits = engine_limits(first)
    assert (limits.header_digest, limits.data_digest) == ("CRC32C", "None")
    assert limits.max_outstanding_r2t == 3
    assert engine_limits(second) == EngineLimits()


def test_name_is_listed_if_one_rule_of_one_target_has_it(tmp_path):
    node = "iqn.2026-11.lab.example:node"
    rules = [{"name": node, "address": "192.0.2.1"}, "198.51.100.0/24"]
    config = config_of(tmp_path, targets={NAMED: {"initiators": rules}, CLOSED: {"initiators": []}})
    assert ConfiguredTargets(config).lists_name(node)
    assert not ConfiguredTargets(config).lists_name(f"{node}2")


def test_luns_of_a_target_include_those_that_only_one_initiator_has(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(CONFIG)
    assert load_config(path).targets[NAMED].all_luns == [(0, "a"), (1, "b"), (7, "b")]
