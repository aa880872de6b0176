"""Notifications through Apprise. Messages go only to loopback servers that the test starts."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.monitoring import notifier
from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.delivery import why_invalid
from pyiscsi_target.cli import main
from pyiscsi_target.cli.report.secrets import Cleaner
from pyiscsi_target.config.load import ConfigError, load_config
from pyiscsi_target.config.tables.notifications import parse_url
from tests.support.servers.live import config_of, serving
from tests.support.servers.recipients import RESPONSE, Http, Smtp, receiving

SECRET = "s3cr3t"


async def cli(directory, command, *words, url=None):
    arguments = [*command.split(), str(directory / "config.toml"), *words]
    return await asyncio.to_thread(CliRunner().invoke, main, arguments, url)


@pytest.mark.parametrize(
    "url",
    [
        f"dbus://{SECRET}",
        f"file:///{SECRET}",
        SECRET,
        f"slack://{SECRET}/b/c?template=/etc/passwd",
        f"https://hooks.slack.com/services/{SECRET}/b/c?x;%54emplate=a",
        f"ntfy://{SECRET}?priority=high;attach=http://example.invalid/",
        f"mailtos://a:{SECRET}@example.invalid?pgpprv=/key",
        f"json://example.invalid/{SECRET}?redirect=yes",
        f"json://example.invalid/{SECRET} dbus://",
        f"https://[{SECRET}/",
        f"json://example.invalid/{SECRET * 1000}",
    ],
    ids=lambda url: url[:40],
)
def test_unsupported_url_is_rejected_without_quoting_it(url):
    with pytest.raises(ValueError, match=r"^(is|has|contains) ") as raised:
        parse_url(url)
    assert SECRET not in str(raised.value)


def test_config_rejects_a_file_with_an_unsupported_url(tmp_path):
    (tmp_path / "url").write_text(f"dbus://{SECRET}")
    (tmp_path / "config.toml").write_text('[notifications.a]\nsecret_file = "url"')
    with pytest.raises(ConfigError, match="is not supported") as raised:
        load_config(tmp_path / "config.toml", requires_secrets=True)
    assert SECRET not in str(raised.value)


@pytest.mark.slow
@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    ("url", "service"),
    [
        ("https://hooks.slack.com/services/T000/B000/XXXX", "Slack"),
        ("tgram://123456789:abcdefg_hijklmnop/12345", "Telegram"),
        ("https://ntfy.sh/topic", "ntfy"),
        (
            "https://prod-1.westeurope.logic.azure.com:443/workflows/abc/triggers/manual/paths/"
            "invoke?api-version=2016-06-01&sp=%2Ftriggers%2Fmanual%2Frun&sv=1.0&sig=abc",
            "Microsoft Teams",
        ),
        ("mailtos://me:pw@smtp.example.com?from=a@example.com&to=b@example.com", "Email"),
    ],
)
def test_url_of_a_public_service_passes_validation(url, service):
    recipient = parse_url(url)
    assert (recipient.service.name, why_invalid(recipient)) == (service, None)


@pytest.mark.slow
async def test_incomplete_url_is_rejected_and_leaves_no_file(tmp_path):
    config_of(tmp_path)
    done = await cli(tmp_path, "notification add", "a", url=f"tgram://{SECRET}")
    assert (done.exit_code, SECRET in done.output) == (2, False)
    assert "incomplete or invalid" in done.output
    assert not [*tmp_path.glob("*secret*")]


@pytest.mark.slow
@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize(
    ("handler", "url", "status"),
    [
        (Http, "http://127.0.0.1:{}/hook?key=" + SECRET, 307),
        (Smtp, f"mailto://127.0.0.1:{{}}?from={SECRET}@example.com&to=b@example.com", 554),
        (Http, f"ntfy://127.0.0.1:{{}}/{SECRET}?mode=private", 403),
    ],
    ids=["webhook", "email", "ntfy"],
)
async def test_notification_is_added_tested_and_removed(tmp_path, handler, url, status):
    with receiving(handler) as recipient:
        async with serving(config_of(tmp_path), tmp_path) as live:
            added = await cli(tmp_path, "notification add", "a", url=url.format(recipient.port))
            assert added.exit_code == 0, added.output
            (file,) = tmp_path.glob("*.notification-secret")
            assert not file.stat().st_mode & 0o077
            sent = await cli(tmp_path, "notify")
            assert sent.exit_code == 0, sent.output
            assert ["This is a test" in one for one in recipient.messages] == [True]
            recipient.status = status
            failed = await cli(tmp_path, "notify", "--name", "a")
            assert (failed.exit_code, str(status) in failed.stderr) == (1, True), failed.output
            assert "/redirected" not in recipient.paths
            listed = await cli(tmp_path, "notification list", "--json")
            assert json.loads(listed.stdout)["notifications"][0]["name"] == "a"
            config = tmp_path / "config.toml"
            shown = [one.output for one in (added, sent, failed, listed)]
            shown += [config.read_text(), Cleaner(config).config(), live.app.status.report()]
            assert SECRET not in str(shown)
            assert RESPONSE not in str(shown)
            assert (await cli(tmp_path, "notification remove", "a")).exit_code == 0
            assert not file.exists()
            assert "[notifications" not in config.read_text()


@pytest.mark.exhaustive
async def test_failed_delivery_is_retried_only_for_its_recipient(tmp_path, monkeypatch):
    monkeypatch.setattr(notifier, "COLLECT_S", 0)
    monkeypatch.setattr(notifier, "INTERVAL_S", 0.01)
    with receiving() as good, receiving() as bad:
        bad.status = 500
        async with serving(config_of(tmp_path), tmp_path) as live:
            for name, one in (("good", good), ("bad", bad)):
                done = await cli(
                    tmp_path, "notification add", name, url=f"http://127.0.0.1:{one.port}/"
                )
                assert done.exit_code == 0, done.output
            live.app.alerts.notifier.add([Alert("disk_full", "No space.", "Free some.")], [], [])
            while "cannot be delivered" not in str(good.messages):  # noqa: ASYNC110 - a thread adds them
                await asyncio.sleep(0.1)
            assert [one.cause for one in live.app.alerts.find()] == ["bad"]
            bad.status = 200
            while live.app.alerts.find():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
    assert sum("No space." in one for one in good.messages) == 1
    assert ["Delayed since" in one for one in bad.messages] == [True]


def email_options(mail):
    options = f"--service email --server 127.0.0.1 --port {mail.port} --security none"
    return [*options.split(), "--sender", "iscsi@lab.example", "--recipient", "a@lab.example"]


@pytest.mark.exhaustive
async def test_email_is_tested_added_and_changed_with_options(tmp_path):
    config_of(tmp_path)
    with receiving(Smtp) as mail:
        add = "notification add", "a", *email_options(mail), "--user", "alerts@lab.example"
        tested = await cli(tmp_path, *add, "--test-only", url="P@ssw0rd")
        assert (tested.exit_code, [*tmp_path.glob("*secret*")]) == (0, []), tested.output
        assert (await cli(tmp_path, *add, url="P@ssw0rd")).exit_code == 0
        moved = await cli(tmp_path, "notification change", "a", "--port", "1", "--test-only")
        assert (moved.exit_code, "--password-stdin" in moved.output) == (2, True)
        changed = await cli(tmp_path, "notification change", "a", "--recipient", "b@lab.example")
        assert changed.exit_code == 0, changed.output
        assert len([*tmp_path.glob("*secret*")]) == 1
        async with serving(load_config(tmp_path / "config.toml"), tmp_path):
            assert (await cli(tmp_path, "notify")).exit_code == 0
            mail.status = 554
            assert (await cli(tmp_path, "notify")).exit_code == 1
        async with serving(load_config(tmp_path / "config.toml"), tmp_path):
            listed = await cli(tmp_path, "notification list", "--json")
            assert "failed at" in (await cli(tmp_path, "notification list")).stdout
    (entry,) = json.loads(listed.stdout)["notifications"]
    assert ("554" in entry["last_error"], entry["recipients"]) == (True, ["b@lab.example"])
    assert set(mail.logins) == {("alerts@lab.example", "P@ssw0rd")}
    assert [one[:4] for one in mail.messages] == ["To a", "To b"]


@pytest.mark.slow
async def test_a_retry_goes_only_to_the_mailbox_that_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(notifier, "COLLECT_S", 0)
    monkeypatch.setattr(notifier, "INTERVAL_S", 0.01)
    with receiving(Smtp) as mail:
        mail.dead_mailboxes.add("dead@lab.example")
        url = f"mailto://127.0.0.1:{mail.port}?from=i@lab.example&to=dead@lab.example,a@lab.example"
        async with serving(config_with(tmp_path, url), tmp_path) as live:
            live.app.alerts.notifier.add([Alert("disk_full", "No space.", "Free some.")], [], [])
            await live.until(lambda: bool(live.app.alerts.find()))
            assert "dead@lab.example" in live.app.alerts.find()[0].text
            mail.dead_mailboxes.clear()
            await live.until(lambda: not live.app.alerts.find())
    assert [(one[:4], "Delayed" in one) for one in mail.messages] == [
        ("To a", False),
        ("To d", True),
    ]


def config_with(directory, url):
    config_of(directory)
    (directory / "url").touch(0o600)
    (directory / "url").write_text(url)
    with (directory / "config.toml").open("a") as file:
        file.write('\n[notifications.a]\nsecret_file = "url"\n')
    return load_config(directory / "config.toml")


async def test_check_warns_of_a_stored_url_that_is_ambiguous(tmp_path):
    config_with(tmp_path, f"ntfy://{SECRET}")
    done = await cli(tmp_path, "check", "--config-only")
    assert (done.exit_code, "ntfy.sh" in done.output, SECRET in done.output) == (0, True, False)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--verify", "no"], "the token (--password-stdin) must be entered again"),
        (["--service", "webhook", "--stdin"], "must begin with https:// or http://"),
    ],
)
async def test_an_error_describes_the_field_of_the_chosen_service(tmp_path, words, message):
    config_with(tmp_path, f"gotify://127.0.0.1:1/{SECRET}")
    done = await cli(tmp_path, "notification change", "a", *words, url="127.0.0.1:1/hook")
    assert (done.exit_code, message in done.output) == (2, True), done.output
