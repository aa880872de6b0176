"""The fields of a notification, and ambiguous URLs. Nothing here is sent."""

import apprise
import pytest

from pyiscsi_target.config.editing.notification_settings import SettingError, settings_of, url_of
from pyiscsi_target.config.tables.notifications import parse_url, why_ambiguous

pytestmark = pytest.mark.filterwarnings("ignore:.imghdr. is deprecated")  # which Apprise imports

EMAIL = {
    "server": "smtp.lab.example",
    "user": "alerts@lab.example",
    "password": "P@ssw0rd",
    "sender": "iscsi@lab.example",
    "recipient": ("a+b@lab.example", "c@lab.example"),
}
STORED = url_of("email", EMAIL)


def as_apprise_reads(url):
    return vars(apprise.Apprise.instantiate(parse_url(url).url))


@pytest.mark.slow
@pytest.mark.parametrize("password", ["P@ssw0rd", "a:b#c/d?e&f;g", " %41+ü\\ "])
def test_apprise_reads_the_email_fields_as_they_were_entered(password):
    url = url_of("email", {**EMAIL, "password": password, "server": "gmail.com", "port": 465})
    read = as_apprise_reads(url)
    assert (read["user"], read["password"]) == (EMAIL["user"], password)
    assert (read["smtp_host"], read["port"], read["secure_mode"]) == ("gmail.com", 465, "ssl")
    assert tuple(address for _, address in read["targets"]) == EMAIL["recipient"]
    assert password not in str(settings_of(url))


def test_tokens_and_topics_are_read_as_they_were_entered():
    ntfy = as_apprise_reads(url_of("ntfy", {"url": "http://nas:81/alerts", "password": "tk_1"}))
    assert [ntfy[key] for key in ("mode", "host", "port", "topics", "token")] == [
        *("private", "nas", 81, ["alerts"], "tk_1")
    ]
    url = url_of("gotify", {"server": "https://nas/push/", "password": "A.b-c"})
    assert [as_apprise_reads(url)[key] for key in ("fullpath", "token")] == ["/push/", "A.b-c"]
    url = url_of("telegram", {"password": "123456789:abc_d", "recipient": ("-100",)})
    telegram = as_apprise_reads(url_of("telegram", {"recipient": ("-7", "@ops")}, url))
    assert telegram["bot_token"] == "123456789:abc_d"
    assert {chat for chat, _ in telegram["targets"]} == {-7, "@ops"}


@pytest.mark.parametrize(
    "change",
    [{"server": "other"}, {"port": 25}, {"security": "none"}, {"verify": "no"}, {"user": "x"}],
    ids=str,
)
def test_a_stored_password_is_not_sent_elsewhere(change):
    with pytest.raises(SettingError, match="entered again"):
        url_of("email", change, STORED)
    assert (
        settings_of(url_of("email", {**change, "password": "new"}, STORED)).items()
        >= change.items()
    )


@pytest.mark.parametrize(
    ("service", "stored", "change"),
    [
        ("gotify", "gotifys://nas/TOKEN", {"server": "https://other"}),
        ("ntfy", "ntfys://nas/topic?token=TOKEN", {"url": "https://other/topic"}),
        ("ntfy", "ntfys://nas/topic", {"verify": "no"}),
        ("email", "mailtos://nas?user=me&pass=TOKEN&from=a@b.example", {"server": "other"}),
        ("email", "mailtos://TOKEN@nas?user=me&from=a@b.example", {"server": "other"}),
        ("gotify", STORED, {"server": "https://other"}),
    ],
)
def test_no_other_stored_secret_is_sent_elsewhere(service, stored, change):
    with pytest.raises(SettingError) as raised:
        url_of(service, change, stored)
    assert raised.value.name in ("password", "url")
    assert "TOKEN" not in str(settings_of(stored))


def test_a_change_keeps_the_rest_of_a_stored_url():
    stored = "mailtos://me:p%40w@gmail.com?to=a@lab.example&cc=b@lab.example"
    before = as_apprise_reads(stored)
    after = as_apprise_reads(url_of("email", {"recipient": ("c@lab.example",)}, stored))
    assert after["targets"] == [(False, "c@lab.example")]
    for key in ("smtp_host", "port", "secure_mode", "user", "password", "cc"):
        assert after[key] == before[key]
    shown = {name: value for name, value in settings_of(stored).items() if name != "service"}
    assert url_of("email", shown, stored) == stored
    assert as_apprise_reads(url_of("email", {"user": ""}, STORED))["password"] is None


@pytest.mark.parametrize(
    ("service", "given", "name"),
    [
        ("email", {**EMAIL, "server": "smtp.lab.example:25"}, "server"),
        ("email", {**EMAIL, "server": "a?smtp=b"}, "server"),
        ("email", {**EMAIL, "password": ""}, "password"),
        ("email", {**EMAIL, "recipient": ("admin",)}, "recipient"),
        ("email", {**EMAIL, "url": "http://a"}, "url"),
        ("ntfy", {"url": "https://nas"}, "url"),
        ("teams", {"url": "https://nas/hook"}, "url"),
        (None, {"server": "nas"}, "server"),
    ],
)
def test_an_invalid_field_is_named(service, given, name):
    with pytest.raises(SettingError) as raised:
        url_of(service, given)
    assert raised.value.name == name


@pytest.mark.parametrize(
    "url",
    [
        "mailtos://me:P@ssw0rd@nas?from=a@b.example",
        "mailtos://alerts@lab.example:ssw0rd@nas",
        "mailtos://me:a:ssw0rd@nas",
        "mailtos://me:12/ssw0rd@nas",
        "mailtos://me:12#ssw0rd@nas",
        "https://me:P@ssw0rd@nas/hook",
        "ntfy://nas",
        "ntfys://nas:8080/",
        "ntfy://nas_/topic",
    ],
)
def test_an_ambiguous_url_is_rejected_unless_it_is_stored(url):
    service = parse_url(url).service.key
    with pytest.raises(SettingError) as raised:
        url_of(None, {"url": url})
    assert "ssw0rd" not in str(raised.value)
    assert settings_of(url) == {"service": service}


@pytest.mark.parametrize(
    ("url", "service"),
    [
        ("mailtos://a%40b:P%40ss@[::1]:465?to=a@b.example", "email"),
        ("https://ntfy.sh/topic", "ntfy"),
        ("ntfy://me:pw@192.0.2.1:81/topic", "ntfy"),
        ("https://nas:8443/hook/a@b?c=d@e", "webhook"),
        ("https://discord.com/api/webhooks/1/abc", "discord"),
        ("https://nas/hooks/abc#format=slack", "slack"),
        ("tgram://123:abc/@channel", "telegram"),
    ],
)
def test_a_clear_url_is_accepted(url, service):
    assert (why_ambiguous(url), parse_url(url).service.key) == (None, service)
