"""`target add`, `remove` and `secret`."""

import asyncio
import re

from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import Credentials, Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.example.test:other"


def target(*arguments):
    return CliRunner().invoke(main, ["target", *map(str, arguments)])


async def test_a_new_secret_is_valid_at_once(tmp_path):
    config, file = tmp_path / "config.toml", tmp_path / "secret"
    file.write_text("an-old-secret-16")
    file.chmod(0o640)
    chap = {"user": "node", "secret_file": "secret"}
    loaded = config_of(tmp_path, targets={TARGET: {"chap": chap}})
    async with serving(loaded, tmp_path) as live:
        changed = await asyncio.to_thread(target, "secret", config)
        assert changed.exit_code == 0, changed.output
        (used,) = live.app.service.config.targets[TARGET].chap
        assert used.secret.reveal() == file.read_bytes() != b"an-old-secret-16"
    assert file.read_text() not in changed.output
    assert file.stat().st_mode & 0o777 == 0o640


async def test_a_secret_that_the_server_refuses_stays_as_it_was(tmp_path):
    config, file = tmp_path / "config.toml", tmp_path / "secret"
    file.write_text("an-old-secret-16")
    chap = {"user": "node", "secret_file": "secret"}
    async with serving(config_of(tmp_path, targets={TARGET: {"chap": chap}}), tmp_path):
        config_of(tmp_path, targets={TARGET: {"chap": chap}}, server={"poll_us": 7})
        refused = await asyncio.to_thread(target, "secret", config)
    assert "server.poll_us: cannot change while the server runs" in refused.stderr
    assert file.read_text() == "an-old-secret-16"


async def test_a_secret_is_changed_while_hosts_use_the_old_one(tmp_path):
    config = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path) as live:

        async def secret(*options):
            done = await asyncio.to_thread(target, "secret", config, *options)
            assert done.exit_code == 0, done.output
            chaps = live.app.service.config.targets[TARGET].chap
            assert all(chap.secret.reveal().decode() not in done.output for chap in chaps)
            return [f"{chap.user} {chap.secret.path.name}" for chap in chaps]

        first, second = "initiator config.chap-secret", "initiator-2 config.chap-secret-2"
        assert await secret() == [first]  # it had none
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
        assert "has only one secret; there is no old one" in none.stderr
        assert (tmp_path / "config.chap-secret-2").stat().st_mode & 0o777 == 0o600
        assert not (tmp_path / "config.chap-secret").exists()
        assert await secret("--remove") == []
        assert not (tmp_path / "config.chap-secret-2").exists()


async def test_who_is_locked_out_by_a_new_secret(tmp_path):
    """Not a host that has a password of its own. Files that others have written stay."""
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
            done = await asyncio.to_thread(target, "secret", file, "--dry-run")
            assert "cannot log in" not in done.stderr
            async with Session.connect(portal, TARGET, locked_out):
                done = await asyncio.to_thread(target, "secret", file, "--dry-run")
                assert f"short interruption: {locked_out.name}" in done.stderr
        assert (await asyncio.to_thread(target, "secret", file, "--remove")).exit_code == 0
    assert (tmp_path / "target").exists()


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
