"""A secret file that cannot be used turns off only what needs it, and never weakens a rule."""

import json
import shlex

import pytest

from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session, discover
from pyiscsi_target.config.load import ConfigError, check_restart, load_config
from tests.support.frontends.commands import change, command, fails, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

OPEN = "iqn.2026-11.example.test:open"
NODE, OWN = "iqn.2026-11.example.test:node", "iqn.2026-11.example.test:own"
USERS = ("target", "mutual", "own", "discovery")
NEW_SECRET = "a-new-secret"
URL = "json://127.0.0.1:9/hook"


def secret_of(user: str) -> bytes:
    return f"secret-{user}".ljust(16, "-").encode()


def chap(user: str) -> dict[str, str]:
    return {"user": user, "secret_file": user}


@pytest.fixture
def file(tmp_path):
    """Write a config with a secret of each kind, and a target that needs none."""
    for user in USERS:
        (tmp_path / user).write_bytes(secret_of(user))
    (tmp_path / "url").write_text(URL)
    protected = {
        "chap": chap("target"),
        "mutual_chap": chap("mutual"),
        "initiators": [{"name": OWN, "chap": chap("own")}, "*"],
    }
    config_of(
        tmp_path,
        server={"discovery": {"chap": chap("discovery")}},
        disks={"disk": {"path": "disk.img", "size": MIB}},
        targets={TARGET: protected, OPEN: {}},
    )
    path = tmp_path / "config.toml"
    with path.open("a") as config:
        config.write('\n[notifications.admins]\nsecret_file = "url"\n')
    return path


async def is_allowed(live, target, name, credentials=None) -> bool:
    portal, initiator = Portal(*live.address()), Initiator(name, credentials=credentials)
    try:
        if target is None:
            await discover(portal, initiator)
        else:
            async with Session.connect(portal, target, initiator):
                pass
    except LoginRefused:
        return False
    return True


async def denied_logins(live, **new_secrets: bytes) -> set[str]:
    """Try the login that needs each secret, and return those that are denied."""
    secrets = {user: secret_of(user) for user in USERS} | new_secrets
    logins = {
        "target": (TARGET, NODE, Credentials("target", secrets["target"])),
        "mutual": (
            TARGET,
            NODE,
            Credentials("target", secrets["target"], "mutual", secrets["mutual"]),
        ),
        "own": (TARGET, OWN, Credentials("own", secrets["own"])),
        "discovery": (None, NODE, Credentials("discovery", secrets["discovery"])),
        "open": (OPEN, NODE),
    }
    return {name for name, login in logins.items() if not await is_allowed(live, *login)}


def alerts(live):
    return [one for one in live.app.alerts.find() if one.kind == "secret_unavailable"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("name", "content", "denied"),
    [
        ("target", None, {"target", "mutual"}),
        ("own", "\n", {"own"}),
        ("mutual", "", {"mutual"}),
        ("discovery", "short", {"discovery"}),
        ("url", None, set()),
    ],
)
async def test_only_its_part_is_off_until_the_remedy_is_applied(file, name, content, denied):
    secret = file.with_name(name)
    secret.unlink()
    if content is not None:
        secret.write_text(content)
    assert str(secret) in await fails("check", file, status=2)
    async with serving(load_config(file), file.parent) as live:
        assert await denied_logins(live) == denied
        await succeeds("allow", file, NODE, "--target", OPEN)
        await succeeds("notification", "list", file)
        status = json.loads((await command("status", file, "--json")).stdout)
        (alert,) = [one for one in status["problems"] if one["kind"] == "secret_unavailable"]
        assert str(secret) in alert["text"]
        assert alert["level"] == ("critical" if denied else "warning")
        remedy = shlex.split(alert["actions"][1]["command"])[1:]
        await succeeds(*remedy, stdin=URL if name == "url" else NEW_SECRET)
        assert not alerts(live)
        assert not await denied_logins(live, **{name: NEW_SECRET.encode()})


async def test_no_weaker_rule_applies_instead(file):
    for name in ("own", "discovery"):
        file.with_name(name).write_text("")
    config = load_config(file)
    stand_in = config.targets[TARGET].initiators[0].chap[0].secret.reveal()
    of_target = Credentials("target", secret_of("target"))
    async with serving(config, file.parent) as live:
        for credentials in (None, of_target, Credentials("own", b""), Credentials("own", stand_in)):
            assert not await is_allowed(live, TARGET, OWN, credentials)
        for credentials in (None, of_target, Credentials("discovery", b"")):
            assert not await is_allowed(live, None, NODE, credentials)


@pytest.mark.slow
async def test_initiators_keep_retrying_and_log_in_once_the_file_is_restored(file):
    file.with_name("own").unlink()
    async with serving(load_config(file), file.parent) as live:
        initiator = Initiator(OWN, credentials=Credentials("own", secret_of("own")))
        with pytest.raises(LoginRefused, match="service unavailable"):
            async with Session.connect(Portal(*live.address()), TARGET, initiator):
                pass
        file.with_name("own").write_bytes(secret_of("own"))
        await succeeds("reload", file)
        assert not alerts(live)
        assert not await denied_logins(live)


async def test_reload_keeps_a_secret_only_for_the_same_user_and_file(file):
    async with serving(load_config(file), file.parent) as live:
        live.allowed_error = "reload_unfinished"
        for name in ("own", "discovery", "url"):
            file.with_name(name).unlink()
        await live.app.alerts.secrets.check()
        assert [alert.level for alert in alerts(live)] == ["warning"] * 3
        for _ in range(2):
            assert (await succeeds("reload", file)).stderr.count("remains valid") == 3
            assert not await denied_logins(live)
        text = file.read_text().replace('"user" = "own"', '"user" = "other"')
        file.write_text(text.replace('_file" = "discovery"', '_file" = "other"'))
        assert (await fails("reload", file, status=1)).count("are denied") == 2
        assert await denied_logins(live) == {"own", "discovery"}
        assert not await is_allowed(live, TARGET, OWN, Credentials("other", secret_of("own")))


@pytest.mark.slow
async def test_reload_fails_for_a_secret_that_was_just_written_wrong(file):
    async with serving(load_config(file), file.parent) as live:
        live.allowed_error = "reload_unfinished"
        file.with_name("own").write_text("short")
        assert "remains valid" in await fails("reload", file, status=1)
        file.with_name("other").write_text("short")
        file.write_text(file.read_text().replace('_file" = "target"', '_file" = "other"'))
        assert "5 bytes" in await fails("reload", file, status=2)
        assert not await denied_logins(live)


def test_standby_gateway_is_not_restarted_if_it_would_lose_a_secret(file):
    file.with_name("url").unlink()
    running = load_config(file)
    check_restart(file, running)
    file.with_name("own").unlink()
    with pytest.raises(ConfigError, match="restore the file"):
        check_restart(file, running)


async def test_new_secret_does_not_take_the_name_of_a_missing_one(file):
    await change(file, "target", "secret", "--target", OPEN)
    load_config(file).targets[OPEN].chap[0].secret.path.unlink()
    file.with_name("target").unlink()
    result = await change(file, "target", "secret", "--target", TARGET)
    assert result["chap_users"] == ["target"]
    targets = load_config(file).targets
    assert targets[TARGET].chap[0].secret.is_available
    assert not targets[OPEN].chap[0].secret.is_available


async def test_notification_without_its_url_can_be_removed(file):
    file.with_name("url").write_text("")
    async with serving(load_config(file), file.parent) as live:
        assert "is empty" in await fails("notify", file, status=1)
        await succeeds("notification", "remove", file, "admins")
        assert not alerts(live)


@pytest.mark.slow
async def test_retention_keeps_the_last_backup_that_has_a_secret(file, tmp_path_factory):
    folder = tmp_path_factory.mktemp("backups")

    async def back_up():
        return await succeeds("backup", file, folder, "--keep", 1)

    def backups():
        return sorted(path.parent for path in folder.glob("*/backup.json"))

    async with serving(load_config(file), file.parent):
        await back_up()
        (complete,) = backups()
        copy = str(complete / "config.secrets" / "own")
        file.with_name("own").unlink()
        for _ in range(2):
            assert copy in (await back_up()).stderr
        assert len(backups()) == 2
        assert backups()[0] == complete
        await succeeds("backups", "verify", file, folder)

        into = tmp_path_factory.mktemp("restored")
        assert copy in (await succeeds("restore", folder, into, stdin="y\n")).stderr
        empty = tmp_path_factory.mktemp("empty") / "config.toml"
        empty.write_text("")
        words = "backups", "restore-server", empty, folder, "--use", "disk=backup"
        assert copy in (await succeeds(*words)).stderr
        for config in (into / "config.toml", empty):
            target = load_config(config).targets[TARGET]
            assert target.chap[0].secret.reveal() == secret_of("target")
            assert not target.initiators[0].chap[0].secret.is_available

        file.with_name("own").write_bytes(secret_of("own"))
        await back_up()
        assert len(backups()) == 1
