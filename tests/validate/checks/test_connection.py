"""The checks of discovery and login. Each fails on a target that is broken in one way."""

import itertools

import pytest

from pyiscsi_target.client import Credentials, LoginRefused, Portal, Session
from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.iscsi.constants import LoginStatus
from pyiscsi_target.server import sessions
from pyiscsi_target.server.access.acl import Acl
from pyiscsi_target.server.login_policy import PeerPolicy
from pyiscsi_target.validate import Verdict
from pyiscsi_target.validate.nodes import Nexus
from tests.support.frontends.validation import Breakage, judge, run
from tests.support.protocol.redirecting import redirect_to_second_portal
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


def deny(suffix):
    """Deny initiators whose name ends in `suffix`."""
    real = Acl.rule_for

    def rule_for(acl, initiator_name, *source):
        return None if initiator_name.endswith(suffix) else real(acl, initiator_name, *source)

    return rule_for


def one_session_for_all(breaker):
    breaker.patch.setattr(
        sessions, "session_key", lambda login_result: ("", login_result.options.name, 1)
    )


def no_reinstatement(breaker):
    count = itertools.count()
    keys: dict[int, tuple[str, str | None, int]] = {}

    def key(login_result):
        return keys.setdefault(id(login_result), (str(next(count)), "", 1))

    breaker.patch.setattr(sessions, "session_key", key)


def advertise(host, port):
    """Advertise an address that the target does not have."""
    real = PeerPolicy.send_targets

    def send_targets(policy, name, wanted):
        found = real(policy, name, wanted)
        return [(target, [*addresses, f"{Endpoint(host, port)},1"]) for target, addresses in found]

    return send_targets


def one_session_per_name(breaker):
    breaker.patch.setattr(
        sessions,
        "session_key",
        lambda login_result: (login_result.initiator_name, login_result.options.name, 1),
    )


BROKEN: list[Breakage] = [
    ("discovery", lambda b: b.patch.setattr(Acl, "rule_for", deny("-2"))),
    ("login", lambda b: b.patch.setattr(Acl, "rule_for", deny("-3"))),
    ("sessions-stay", one_session_for_all),
    ("portal-group", lambda b: b.patch.setattr(Session, "declared", {})),
    ("portals", lambda b: b.patch.setattr(PeerPolicy, "send_targets", advertise("127.0.0.1", 1))),
    ("portals", lambda b: b.patch.setattr(PeerPolicy, "send_targets", advertise("0.0.0.0", 1))),
    ("second-session", one_session_per_name),
    ("reinstatement", no_reinstatement),
]


@pytest.mark.slow
async def test_report_names_a_denied_node(live, breaker):
    breaker.patch.setattr(Acl, "rule_for", deny("-3"))
    report = await run(live, "login", "read-keys")
    login, read_keys = report.results[1:3]
    assert "node 3 (iqn.2026-11.org.pyiscsi-target:validate-node-3) could not" in login.seen
    assert "0202h: authorization failure" in login.seen
    assert "--initiator-name" in login.fix
    assert (read_keys.verdict, read_keys.prevented) == (Verdict.SKIP, True)
    assert read_keys.seen == login.seen


@pytest.mark.slow
async def test_a_dead_portal_is_not_used(live, breaker):
    """Only one check fails because of a dead portal."""
    breaker.patch.setattr(PeerPolicy, "send_targets", lambda *_: [(TARGET, ["127.0.0.1:1,2"])])
    report = await run(live, "portals", "second-session", "same-on-paths", "preempt-paths")
    _, portals, second, same, paths, _ = report.results
    assert portals.verdict is Verdict.WARN
    assert portals.seen.startswith("127.0.0.1:1: no connection")
    assert (second.verdict, second.seen) == (
        Verdict.PASS,
        "two sessions of node 1 at one portal",
    )
    assert (same.verdict, same.prevented) == (Verdict.SKIP, False)
    assert paths.verdict is Verdict.PASS
    assert report.target.portals == (f"127.0.0.1:{live.address()[1]}", "127.0.0.1:1")


CREDENTIALS = Credentials("node", b"twelve bytes")


@pytest.mark.slow
@pytest.mark.parametrize("protected", [False, True], ids=["open", "with CHAP"])
async def test_validation_logs_in_with_chap(tmp_path, protected):
    """Discovery works with and without CHAP."""
    secret = tmp_path / "secret"
    secret.write_bytes(CREDENTIALS.secret)
    secret.chmod(0o600)
    chap = {"chap": {"user": CREDENTIALS.name, "secret_file": secret}}
    config = config_of(
        tmp_path, server={"discovery": chap if protected else {}}, targets={TARGET: chap}
    )
    async with serving(config, tmp_path) as live:
        report = await run(live, "login", "portals", credentials=CREDENTIALS)
        assert report.counts[Verdict.PASS] == 4
        report = await run(live, "login", credentials=Credentials("node", b"another one."))
    assert "0201h: authentication failure" in report.results[1].seen


@pytest.mark.slow
async def test_portals_are_found(live):
    result = await judge(live, "portals")
    assert result.verdict is Verdict.PASS
    assert all(f":{live.address(portal)[1]}" in result.seen for portal in (0, 1))


@pytest.mark.slow
async def test_the_second_session_takes_another_portal(live):
    result = await judge(live, "second-session")
    assert result.verdict is Verdict.PASS
    assert f"127.0.0.1:{live.address(1)[1]}" in result.seen


# Rejected logins


@pytest.mark.slow
async def test_validation_continues_if_only_some_nodes_are_denied(live, breaker):
    breaker.patch.setattr(Acl, "rule_for", deny("node-1"))
    report = await run(live, "login", "inquiry")
    assert report.refused == ""
    assert [r.check.id for r in report.results] == ["discovery", "login", "inquiry", "clean-up"]
    assert "node 1" in report.results[1].seen


@pytest.mark.slow
async def test_report_explains_when_every_login_is_denied(live, breaker):
    breaker.patch.setattr(Acl, "rule_for", lambda *_: None)
    report = await run(live, "login", "inquiry")
    assert "status 0202h: authorization failure" in report.refused
    assert "--initiator-name" in report.refused


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "advice"),
    [
        (LoginStatus.AUTHENTICATION_FAILURE, "authentication failure; use --chap-file"),
        (LoginStatus.AUTHORIZATION_FAILURE, "authorization failure; allow the nodes' initiator"),
        (LoginStatus.NOT_FOUND, "not found; check the target's name, or allow"),
        (LoginStatus.SERVICE_UNAVAILABLE, "service unavailable; check that the target is enabled"),
        (0x02FF, "unknown status; allow the nodes' initiator"),
    ],
)
async def test_rejected_login_comes_with_advice_for_its_status(live, monkeypatch, status, advice):
    async def refused(nexus):
        raise LoginRefused(Portal("192.0.2.1"), status)

    monkeypatch.setattr(Nexus, "connect", refused)
    report = await run(live, "login", "inquiry")
    assert [r.check.id for r in report.results] == ["discovery", "login", "clean-up"]
    assert report.refused.startswith(f"no node can log in to {TARGET}: 192.0.2.1:3260: login")
    assert advice in report.refused
    assert report.refused.count("login refused") == 1, "the same reason once"
    assert report.results[1].fix in report.refused


async def test_report_mentions_a_portal_without_targets(live, breaker, monkeypatch):
    async def refused(nexus):
        raise LoginRefused(nexus.portal, LoginStatus.NOT_FOUND)

    monkeypatch.setattr(Nexus, "connect", refused)
    breaker.patch.setattr(Acl, "rule_for", lambda *_: None)
    report = await run(live, "login")
    assert "the portal offers no target" in report.refused


@pytest.mark.slow
async def test_redirection_is_followed_and_reported(live):
    """A gateway redirects when its partner owns the target."""
    here = redirect_to_second_portal(live)
    expected = f"{here} (redirects to {Portal(*live.address(1))})"
    report = await run(live, "login", "portals", "second-session", "same-on-paths")
    for result in report.results[1:-1]:
        assert result.verdict is Verdict.PASS, result
    assert sum(expected in result.seen for result in report.results) == 3
