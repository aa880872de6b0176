"""Whether Windows Firewall blocks a portal, judged from rules in the registry's syntax."""

import sys

import pytest

from pyiscsi_target.config.load import config_from_text
from pyiscsi_target.service.firewall import find_blocked, find_blocked_link
from pyiscsi_target.windows.firewall_policy import Network, Policy, parse_rule

ON = {name: {"EnableFirewall": 1} for name in ("domain", "private", "public")}
ALLOW = "v2.30|Action=Allow|Active=TRUE|Dir=In|"
BLOCK = ALLOW.replace("Allow", "Block")
MAIN = f"{ALLOW}Protocol=6|Profile=Domain|Profile=Private|LPort=3260|LPort=9860|Name=a|"
PUBLIC = f"{ALLOW}Protocol=6|Profile=Public|LPort=3260|RA4=LocalSubnet|IFType=Lan|Name=b|"
WI_FI = Network("public", "wireless")


def warnings(tmp_path, policy, network=None, portal="192.0.2.1:3260", more=""):
    config = config_from_text(tmp_path / "config.toml", f'[server]\nportals = ["{portal}"]\n{more}')
    networks = {"192.0.2.1": network} if network else {}
    return [text for _, text in find_blocked(config, ["Lab"], policy, networks)]


@pytest.mark.parametrize(
    ("rules", "network", "is_blocked"),
    [
        ([], Network("domain"), True),
        ([MAIN], Network("private"), False),
        ([MAIN], None, True),
        ([MAIN, PUBLIC], None, False),
        ([MAIN, PUBLIC], WI_FI, True),
        ([PUBLIC.replace("TRUE", "FALSE")], None, True),
        ([PUBLIC.replace("Dir=In", "Dir=Out")], None, True),
        ([PUBLIC.replace("3260", "3261")], None, True),
        ([f"{ALLOW}Protocol=17|LPort=3260|"], None, True),
        ([f"{ALLOW}Protocol=6|LPort2_10=3000-4000|"], WI_FI, False),
        ([f"{ALLOW}Protocol=6|LPort=RPC|LPort2_10=IPHTTPSIn|"], None, True),
        (
            [rf"{ALLOW}Protocol=6|LPort=3260|App=%SystemRoot%\svchost.exe|Svc=WinTarget|"],
            None,
            True,
        ),
        ([f"{ALLOW}AppPkgId=S-1-15-2-1|"], None, True),
        ([f"{ALLOW}App={sys.executable.upper()}|"], None, False),
        ([f"{ALLOW}Svc=lab|"], None, False),
        ([PUBLIC, f"{BLOCK}Profile=Public|App={sys.executable}|"], None, True),
        ([PUBLIC, f"{BLOCK}RA4=198.51.100.7|"], None, False),
        (["", "garbage=|=|LPort=-"], None, True),
    ],
)
def test_portal_is_reported_unless_a_rule_allows_its_network(tmp_path, rules, network, is_blocked):
    assert len(warnings(tmp_path, Policy(ON, [*map(parse_rule, rules)]), network)) == is_blocked


@pytest.mark.parametrize(
    ("settings", "local", "managed", "is_blocked"),
    [
        ({"EnableFirewall": 0}, [], [], False),
        ({"DefaultInboundAction": 0}, [], [], False),
        ({"DoNotAllowExceptions": 1}, [PUBLIC], [], True),
        ({"AllowLocalPolicyMerge": 0}, [PUBLIC], [], True),
        ({"AllowLocalPolicyMerge": 0}, [], [PUBLIC], False),
    ],
)
def test_settings_of_the_profile_override_the_rules(tmp_path, settings, local, managed, is_blocked):
    rules = [[*map(parse_rule, texts)] for texts in (local, managed)]
    policy = Policy({"public": {**ON["public"], **settings}}, *rules)
    assert len(warnings(tmp_path, policy)) == is_blocked


def test_warning_names_the_network_and_omits_addresses_that_no_initiator_uses(tmp_path):
    (warning,) = warnings(tmp_path, Policy(ON))
    assert "192.0.2.1 (public network)" in warning
    assert "-LocalPort 3260 -LocalAddress 192.0.2.1" in warning
    assert warnings(tmp_path, Policy(ON), portal="127.0.0.1:3260") == []
    assert warnings(tmp_path, Policy(ON), more='disabled_addresses = ["192.0.2.1"]') == []


PYTHON = f"{BLOCK}App={sys.executable}|Name=Python {{3}}|"


@pytest.mark.parametrize(
    ("settings", "local", "managed", "cause"),
    [
        ({}, [PUBLIC, PYTHON], [], 'block rule "python {3}" in wf.msc'),
        ({}, [PUBLIC], [PYTHON], 'block rule "python {3}", which comes from Group Policy'),
        ({"AllowLocalPolicyMerge": 0}, [PUBLIC, PYTHON], [], "AllowLocalPolicyMerge=0"),
        ({"DoNotAllowExceptions": 1}, [PUBLIC], [], "Block all incoming connections"),
    ],
)
def test_warning_names_the_cause_if_an_allow_rule_cannot_help(
    tmp_path, settings, local, managed, cause
):
    rules = [[*map(parse_rule, texts)] for texts in (local, managed)]
    (warning,) = warnings(tmp_path, Policy({"public": {**ON["public"], **settings}}, *rules))
    assert cause in warning
    assert "New-NetFirewallRule" not in warning


@pytest.mark.parametrize(
    ("host", "is_blocked"),
    [("192.0.2.1", True), ("198.51.100.1", False), ("lab", True), ("[::1]", False)],
)
def test_setup_link_on_a_public_network_gets_a_warning(host, is_blocked):
    policy = Policy(ON, [*map(parse_rule, (MAIN, PUBLIC))])
    networks = {"192.0.2.1": Network("public"), "198.51.100.1": Network("domain")}
    found = [*find_blocked_link(f"https://{host}:9860/#setup=token", ["Lab"], policy, networks)]
    assert ["port 9860 on 192.0.2.1 (public network)," in one for one in found] == [
        True
    ] * is_blocked
    assert "token" not in "".join(found)
