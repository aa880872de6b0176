"""Entries of `initiators` that would match no host are corrected or get a warning."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyiscsi_target.config.access.name_patterns import can_match
from pyiscsi_target.config.load import load_config, warnings_of
from pyiscsi_target.config.values import likely_typo
from pyiscsi_target.server.access.acl import ConfiguredTargets, Source
from tests.support.servers.live import config_of
from tests.support.servers.server import TARGET

NODE = "iqn.2026-11.lab.example:node1"


def allows(directory, rules, name, address="192.0.2.7"):
    config = config_of(directory, targets={TARGET: {"initiators": rules}})
    return ConfiguredTargets(config).luns_for(TARGET, name, Source(address)) is not None


def warnings(directory, rules):
    config_of(directory, targets={TARGET: {"initiators": rules}}, server={"portals": ["0.0.0.0:0"]})
    file = directory / "config.toml"
    return [f"{one.key} {one.message}" for one in warnings_of(load_config(file), file)]


@pytest.mark.parametrize(
    ("rule", "address"),
    [
        ("[2001:db8::7]", "2001:db8::7"),
        ("[2001:db8::]/32", "2001:db8:1::1"),
        ("[2001:db8::7]:3260", "2001:db8::7"),
        ({"address": "[2001:db8::7]"}, "2001:db8::7"),
        ("fe80::7%eth0", "fe80::7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.0/120", "::ffff:192.0.2.9"),
    ],
)
def test_alternative_address_forms_match(tmp_path, rule, address):
    assert allows(tmp_path, [rule], NODE, address)
    assert not allows(tmp_path, [rule], NODE, "198.51.100.1")


@pytest.mark.parametrize(
    "rule",
    [
        "iqn.2026-11.lab.example:.*",
        "iqn.2026-11.lab.example:node1\u200e",
        "\u2068iqn.2026-11.lab.example:node1\u2069",
        "iqn.2000-01.com.example:*, iqn.2026-11.lab.example:*",
        "IQN.2026-11.Lab.Example:Node?",
        "iqn.2026-11.lab.example:node* (both nodes)",
    ],
)
def test_alternative_name_forms_match(tmp_path, rule):
    assert allows(tmp_path, [rule], NODE)
    assert not allows(tmp_path, [rule], "iqn.2026-11.lab.other:node1")


@pytest.mark.parametrize(
    ("rules", "warning"),
    [
        (["eui.*:host"], "matches no iSCSI name"),
        (["iqn.1991-5.com.microsoft:*"], "matches no iSCSI name"),
        (["iqn.2026-11.lab.example:(a|b)*"], "matches no iSCSI name"),
        (["[2001:db8::7]/32"], "matches no iSCSI name"),
        (["iqn.2026-11.lab.example.*"], "write 'iqn.2026-11.lab.example*'"),
        (["iqn.2026-11.lab.example:node.*"], "or 'iqn.2026-11.lab.example:node.?*'"),
        (["224.0.0.18"], "is a multicast address"),
        (["10.0.0.0"], "write '10.0.0.0/24'"),
        ([{"address": "2001:db8::"}], "write '2001:db8::/64'"),
        (["2001:db8::7"], "no portal uses IPv6"),
        (["iqn.*", {"name": NODE, "luns": {1: "disk"}}], "because 'iqn.*' comes before it"),
        (["10.0.0.0/8", {"address": "10.1.0.0/16", "max_iops": 5}], "because '10.0.0.0/8' comes"),
        (["10.0.0.0/8", {"name": NODE, "luns": {0: "disk"}}], "logins that match '10.0.0.0/8'"),
        (["10.0.0.7", {"name": NODE, "max_iops": 5}], "logins that match '10.0.0.7'"),
        ([NODE, {"name": NODE, "max_iops": 5}], "to apply its IOPS limit"),
        ([{"name": "*", "luns": {0: "disk"}}, NODE], "would lose that entry's LUN map"),
    ],
)
def test_ineffective_rule_gets_a_warning(tmp_path, rules, warning):
    found = [one for one in warnings(tmp_path, rules) if "LUN 0" not in one]
    assert len(found) == 1
    assert f"initiators[{len(rules) - 1}]" in found[0]
    assert warning in found[0]


@pytest.mark.parametrize(
    "rules",
    [
        ["iqn.*", "eui.*", "naa.6*", "*:node1", "iqn.????-*"],
        ["iqn.2026-11.*", "iqn.1991-05.com.*", "iqn.2026-11.lab.example:node.?*"],
        ["10.0.0.0/8", {"name": NODE, "address": "192.0.2.7", "max_iops": 5}],
        ["10.0.0.0/8", "*", NODE],
        [NODE, "10.0.1.7", {"address": "10.0.0.0/8", "max_iops": 5}],
        ["eui.*", {"name": "iqn.*", "max_iops": 5}],
        [{"name": NODE, "max_iops": 5}, "*"],
        ["10.0.0.0/8", "10.0.1.7", "0.0.0.0/0"],
    ],
)
def test_valid_rules_get_no_warning(tmp_path, rules):
    assert warnings(tmp_path, rules) == []


@pytest.mark.parametrize(
    ("user", "why"),
    [
        ("cluster ", "ends with a space"),
        ("\u00a0cluster", "begins with a space"),
        ("“cluster”", "has quotes around the name"),
        ("clus\u200bter", "an invisible character (U+200B)"),
        ("lab cluster", None),
    ],
)
def test_likely_typo_in_a_chap_user_gets_a_warning(tmp_path, user, why):
    (tmp_path / "secret").write_text("a-secret-of-16-b")
    (tmp_path / "secret").chmod(0o600)
    rule = {"name": NODE, "chap": {"user": user, "secret_file": "secret"}}
    found = warnings(tmp_path, [rule])
    assert len(found) == (why is not None)
    assert (likely_typo(user, "name") or "") in "".join(found)
    assert (why or "") in "".join(found)


VALID = st.one_of(
    st.from_regex(
        r"iqn\.[0-9]{4}-(0[1-9]|1[0-2])(\.[a-z0-9_-]{1,5}){1,3}(:[a-z0-9.:-]{1,9})?", fullmatch=True
    ),
    st.from_regex(r"(eui\.[0-9a-f]{16}|naa\.([0-9a-f]{16}|[0-9a-f]{32}))", fullmatch=True),
)


@pytest.mark.slow
@settings(max_examples=20)
@given(VALID, st.data())
def test_a_pattern_made_from_a_name_can_match(name, data):
    cuts = sorted(data.draw(st.integers(0, len(name))) for _ in range(4))
    first, second = (
        data.draw(st.sampled_from(["*", "?" * length, "[!*]" * length]))
        for length in (cuts[1] - cuts[0], cuts[3] - cuts[2])
    )
    assert can_match(name[: cuts[0]] + first + name[cuts[1] : cuts[2]] + second + name[cuts[3] :])


def test_default_networks_of_serve_may_have_another_ip_version_than_the_portals(tmp_path):
    default = ["127.0.0.0/8", "::1/128", "10.1.2.0/24", "fd00::/64"]
    assert warnings(tmp_path, default) == []
    assert len(warnings(tmp_path, [*default, "fd01::7"])) == 1
    assert len(warnings(tmp_path, default[1:])) == 2
