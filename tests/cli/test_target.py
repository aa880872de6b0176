"""`target add`, `remove` and `secret`."""

import asyncio
import os
import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.actions.all import action_of
from pyiscsi_target.cli import main
from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, fails, listed, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.example.test:other"


def target(*arguments):
    return CliRunner().invoke(main, ["target", *map(str, arguments)])


@pytest.mark.slow
async def test_new_secret_takes_effect_immediately(tmp_path):
    config, file = tmp_path / "config.toml", tmp_path / "secret"
    file.write_text("an-old-secret-16")
    file.chmod(0o640)
    chap = {"user": "node", "secret_file": "secret"}
    loaded = config_of(tmp_path, targets={TARGET: {"chap": chap}})
    async with serving(loaded, tmp_path) as live:
        changed = await asyncio.to_thread(target, "secret", config)
        assert changed.exit_code == 0, changed.output
        (used,) = live.app.running.config.targets[TARGET].chap
        assert used.secret.reveal() == file.read_bytes() != b"an-old-secret-16"
    assert file.read_text() not in changed.output
    assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.slow
async def test_secret_is_unchanged_if_the_server_rejects_the_reload(tmp_path):
    config, file = tmp_path / "config.toml", tmp_path / "secret"
    file.write_text("an-old-secret-16")
    chap = {"user": "node", "secret_file": "secret"}
    async with serving(config_of(tmp_path, targets={TARGET: {"chap": chap}}), tmp_path):
        config_of(tmp_path, targets={f"{TARGET}2": {"chap": chap}}, server={"poll_us": 7})
        for options in ((), ("--dry-run",)):
            refused = await asyncio.to_thread(target, "secret", config, *options)
            assert "server.poll_us: cannot change" in refused.stderr
    assert file.read_text() == "an-old-secret-16"
    assert [*tmp_path.glob("*secret*")] == [file]


@pytest.mark.slow
async def test_a_secret_is_changed_while_hosts_use_the_old_one(tmp_path):
    config = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path) as live:

        async def secret(*options):
            done = await asyncio.to_thread(target, "secret", config, *options)
            assert done.exit_code == 0, done.output
            chaps = live.app.running.config.targets[TARGET].chap
            assert all(chap.secret.reveal().decode() not in done.output for chap in chaps)
            return [f"{chap.user} {chap.secret.path.name}" for chap in chaps]

        first, second = "initiator config.chap-secret", "initiator-2 config.chap-secret-2"
        assert await secret() == [first]  # the target had no secret
        assert await secret("--keep-old") == [first, second]
        old = Credentials("initiator", (tmp_path / "config.chap-secret").read_bytes())
        portal = Portal(*live.address())
        async with Session.connect(portal, TARGET, Initiator(credentials=old)):
            status = await asyncio.to_thread(CliRunner().invoke, main, ["status", str(config)])
            assert re.search(r"User\n.* initiator\n", re.sub(" +\n", "\n", status.stdout))
        both = await asyncio.to_thread(target, "secret", config)
        assert "chap: has 2 secrets; use --keep-old" in both.stderr
        assert await secret("--drop-old") == [second]
        none = await asyncio.to_thread(target, "secret", config, "--drop-old")
        assert "has only one secret" in none.stderr
        assert (tmp_path / "config.chap-secret-2").stat().st_mode & 0o777 == 0o600
        assert (tmp_path / "config.chap-secret").exists()
        assert await secret("--remove") == []
        assert not (tmp_path / "config.chap-secret-2").exists()


async def test_new_secret_warns_only_of_the_hosts_that_it_locks_out(tmp_path):
    """A host with its own secret is unaffected. Secret files that the user wrote are kept."""
    for name in ("mine", "target"):
        (tmp_path / name).write_text(f"{name}-secret-16-b")
    own = {"name": OTHER, "chap": {"user": "own", "secret_file": "mine"}}
    chap = {"user": "all", "secret_file": "target"}
    config = config_of(tmp_path, targets={TARGET: {"initiators": [own, "*"], "chap": chap}})
    async with serving(config, tmp_path) as live:
        portal, file = Portal(*live.address()), tmp_path / "config.toml"
        others = Initiator(name=OTHER, credentials=Credentials("own", b"mine-secret-16-b"))
        locked_out = Initiator(credentials=Credentials("all", b"target-secret-16-b"))
        async with Session.connect(portal, TARGET, others):
            done = await succeeds("target", "secret", file, "--dry-run")
            assert "interruption" not in done.stderr
            async with Session.connect(portal, TARGET, locked_out):
                preview = ("target", "secret", file, "--dry-run", "--stdin")
                done = await succeeds(*preview, stdin="a-chosen-secret")
                assert f"brief interruption: {locked_out.name}" in done.stderr
        assert (await asyncio.to_thread(target, "secret", file, "--remove")).exit_code == 0
    assert (tmp_path / "target").exists()


async def test_random_secret_does_not_replace_one_that_a_connected_host_uses(tmp_path):
    file, secret_file = tmp_path / "config.toml", tmp_path / "config.chap-secret"
    async with serving(config_of(tmp_path), tmp_path) as live:
        portal = Portal(*live.address())
        async with Session.connect(portal, TARGET):  # this host uses no secret
            await succeeds("target", "secret", file)
            await succeeds("target", "secret", file)
        secret = secret_file.read_bytes()
        node = Initiator(credentials=Credentials("initiator", secret))
        async with Session.connect(portal, TARGET, node):
            for options in ([], ["--user", "other"], ["--dry-run"]):
                refusal = await fails("target", "secret", file, *options, status=2)
                for fact in (node.name, str(secret_file), "--keep-old", "--stdin"):
                    assert fact in refusal
                assert secret.decode() not in refusal
            assert secret_file.read_bytes() == secret
            await succeeds("target", "secret", file, "--stdin", stdin="a-chosen-secret")
            await succeeds("target", "secret", file, "--keep-old")


def test_a_secret_is_added_to_each_form_of_a_table(tmp_path):
    (tmp_path / "old").write_text("an-old-secret-16")
    for number, chap in enumerate(
        (
            'chap = { user = "a", secret_file = "old" }  # ours',
            'chap = [{ user = "a", secret_file = "old" }]',
            f'[targets."{TARGET}".chap]\nuser = "a"\nsecret_file = "old"',
            f'[[targets."{TARGET}".chap]]\nuser = "a"\nsecret_file = "old"',
        )
    ):
        config = tmp_path / f"{number}.toml"
        config.write_text(f'[targets."{TARGET}"]\ninitiators = ["*"]\n{chap}\n\n[server]\n')
        done = target("secret", config, "--keep-old")
        assert done.exit_code == 0, done.output
        assert [one.user for one in load_config(config).targets[TARGET].chap] == ["a", "a-2"]
        assert target("secret", config, "--drop-old").exit_code == 0
        assert [one.user for one in load_config(config).targets[TARGET].chap] == ["a-2"]


@pytest.mark.slow
async def test_secret_can_be_read_from_standard_input(tmp_path):
    file, secret = tmp_path / "config.toml", "chosen-by-me-16"
    async with serving(config_of(tmp_path), tmp_path) as live:
        for bad, why in (("tiny", "12 to 255 bytes"), ("", "only line"), ("a\nb", "only line")):
            assert why in await fails("target", "secret", file, "--stdin", stdin=bad, status=2)
        for user, text in (("sql", f"{secret}\r\n".encode("utf-16")), ("new", f"{secret}\n\n")):
            done = await succeeds("target", "secret", file, "--stdin", "--user", user, stdin=text)
            assert secret not in done.output + file.read_text()
            initiator = Initiator(credentials=Credentials(user, secret.encode()))
            async with Session.connect(Portal(*live.address()), TARGET, initiator):
                assert (await listed("target", file))[TARGET]["chap_users"] == [user]
    assert secret not in str([vars(record) for record in live.records])
    action = action_of({"action": "password", "secret": secret})
    assert action.command_line(file).endswith(" --stdin")
    assert secret not in f"{action!r} {action.command_line(file)}"


async def test_a_terminal_is_prompted_twice_without_echo(tmp_path, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.cli.common.actions.on_terminal", lambda: True)
    file, secret = tmp_path / "config.toml", "longer-than-windows-allows"
    config_of(tmp_path)
    done = await succeeds("target", "secret", file, "--stdin", stdin=f"{secret}\n{secret}\n")
    assert secret not in done.output
    assert "Windows does not accept" in done.stderr
    assert load_config(file).targets[TARGET].chap[0].secret.reveal() == secret.encode()


async def test_removing_a_target_keeps_a_secret_that_others_may_share(tmp_path):
    file = tmp_path / "config.toml"
    config_of(tmp_path)
    await succeeds("target", "secret", file)
    removed = await succeeds("target", "remove", file, "disks")
    assert "config.chap-secret is no longer used" in removed.stdout
    assert (tmp_path / "config.chap-secret").exists()


async def test_removing_a_target_prints_the_command_that_rebuilds_it_with_its_iqn(tmp_path):
    file = tmp_path / "config.toml"
    config_of(tmp_path)
    preview = await succeeds("target", "remove", file, "disks", "--dry-run")
    assert "target add" not in preview.output
    removed = await succeeds("target", "remove", file, "disks")
    (command,) = re.findall("run: pyiscsi-target (.*)", removed.stdout)
    await succeeds(*shlex.split(command))
    assert list(load_config(file).targets) == [TARGET]


@pytest.mark.slow
async def test_a_disabled_target_keeps_its_settings(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, server={"drain_timeout_s": 0}), tmp_path) as live:
        before, portal = file.read_text(), Portal(*live.address())
        async with Session.connect(portal, TARGET, Initiator()) as session:
            for options in ((), ("--dry-run",)):
                error = await fails("target", "disable", file, "disks", *options, status=1)
                assert f"is in use by {Initiator().name}" in error
            assert file.read_text() == before
            await succeeds("target", "disable", file, "disks", "--force")
            await session.wait_closed()
        with pytest.raises(LoginRefused):
            await Session.connect(portal, TARGET, Initiator()).__aenter__()
        assert not (await listed("target", file))[TARGET]["enabled"]
        await succeeds("target", "enable", file, "disks")
        async with Session.connect(portal, TARGET, Initiator()):
            assert file.read_text() == before


@pytest.mark.slow
async def test_replaced_secrets_are_saved_until_their_target_turns_chap_off(tmp_path):
    config = tmp_path / "config.toml"
    config_of(tmp_path, targets={TARGET: {}, OTHER: {}})

    async def secret(name, *options, stdin=None):
        return await change(config, "target", "secret", "--target", name, *options, stdin=stdin)

    def stored():
        return {file.read_text() for file in tmp_path.glob("*secret*")}

    file = tmp_path / (await secret(TARGET))["secret_file"]
    await secret(OTHER, "--stdin", stdin="overwritten-secret")
    await secret(OTHER, "--stdin", stdin="the-other-secret")
    await secret(OTHER, "--dry-run")
    assert len([*tmp_path.glob("*secret*")]) == 2
    await secret(OTHER)
    of_other, copies = stored() - {file.read_text()}, {}
    for _ in range(2):
        old, result = file.read_text(), await secret(TARGET)
        copies[Path(result["old_secret_file"])] = old
        assert result["old_secret_file"] in result["messages"][-1]
        assert old not in str(result)
    assert [copy.read_text() for copy in copies] == [*copies.values()]
    assert [copy.stat().st_mode & 0o777 for copy in copies] == [0o600, 0o600]
    await secret(TARGET, "--remove")
    assert stored() == of_other
    assert "the-other-secret" in of_other


async def test_printed_command_puts_a_replaced_secret_back(tmp_path, monkeypatch):
    monkeypatch.delenv("SUDO_USER", raising=False)
    config = tmp_path / "config.toml"
    config_of(tmp_path, targets={TARGET: {}, OTHER: {}})
    file = tmp_path / (await change(config, "target", "secret", "--target", OTHER))["secret_file"]
    old = file.read_text()
    result = await change(config, "target", "secret", "--target", OTHER)
    _, *words, redirection, copy = shlex.split(result["messages"][-1].partition("run: ")[2])
    assert redirection == "<"
    await succeeds(*words, stdin=(tmp_path / copy).read_text())
    assert file.read_text() == old


async def test_secret_of_a_read_only_config_is_replaced_with_a_warning(tmp_path, monkeypatch):
    config = tmp_path / "config.toml"
    config_of(tmp_path)
    await change(config, "target", "secret")
    monkeypatch.setattr(os, "access", lambda path, mode: (path, mode) != (tmp_path, os.W_OK))
    result = await change(config, "target", "secret")
    assert "old_secret_file" not in result
    assert "not writable" in result["warnings"][0]
