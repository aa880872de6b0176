"""`init --from`: importing a ceph-iscsi configuration."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import ceph_iscsi_import, main
from pyiscsi_target.client import Credentials, Initiator, Portal, Session
from pyiscsi_target.config.editing.ceph_iscsi import naa_of
from pyiscsi_target.config.load import load_config
from tests.support.ceph import ceph_iscsi
from tests.support.ceph.ceph_iscsi import ENCRYPTED, HOST_1, HOST_2, TARGET, client, target
from tests.support.servers.live import serving
from tests.support.system.process import run_tool

VERSION = 11
IMAGES = ["rbd/data"]


@pytest.fixture
def source(tmp_path, monkeypatch):
    """The configuration of a gateway with two hosts, one with an encrypted password."""
    monkeypatch.chdir(tmp_path)
    clients = {
        HOST_1: client(VERSION, {"rbd/data": 0}, ("user-1", "password-of-1")),
        HOST_2: client(VERSION, {"rbd/data": 0}, ("user-2", ENCRYPTED)),
    }
    document = ceph_iscsi.stored(VERSION, IMAGES, {TARGET: target(VERSION, clients, IMAGES)})
    return ceph_iscsi.write(tmp_path, document)


def init(*arguments, answers=""):
    return CliRunner().invoke(main, ["init", *arguments], input=answers)


def test_import_writes_a_config_and_lists_missing_secrets(source):
    result = init("moved.toml", "--from", source.name, "--portal", "127.0.0.1")
    assert result.exit_code == 0, result.output
    assert "moved.toml: written" in result.stdout
    assert result.stdout.splitlines()[-1] == "pyiscsi-target serve moved.toml"
    assert '"user-2" is encrypted; write it to moved.user-2.chap-secret' in result.stderr
    checked = CliRunner().invoke(main, ["check", "moved.toml"])
    assert checked.exit_code == 2
    assert "moved.user-2.chap-secret: No such file or directory; create it" in checked.output
    Path("moved.user-2.chap-secret").write_text("password-of-2", encoding="utf-8")
    config = load_config(Path("moved.toml"))
    assert [*map(str, config.server.portals)] == ["127.0.0.1:3260"]


def test_import_prompts_for_encrypted_secrets(source, monkeypatch):
    monkeypatch.setattr(ceph_iscsi_import, "on_terminal", lambda: True)
    result = init("moved.toml", "--from", source.name, answers="short\npassword-of-2\n")
    assert result.exit_code == 0, result.output
    assert f'CHAP secret of "user-2" ({HOST_2})' in result.output
    assert "must have at least 12 characters" in result.output
    assert "password-of-2" not in result.output
    _, rule = load_config(Path("moved.toml")).targets[TARGET].initiators
    assert rule.chap[0].secret.reveal() == b"password-of-2"


async def test_hosts_see_the_same_disk(source, ceph, monkeypatch):
    """They compare the identifiers that tcmu-runner reported, which are taken from its source."""
    monkeypatch.setenv("CEPH_CONF", str(ceph.conf))
    monkeypatch.setattr(ceph_iscsi_import, "on_terminal", lambda: True)
    ceph.rbd("create", "--size", "16", "data")
    result = init(
        *("config.toml", "--from", source.name, "--portal", "127.0.0.1:0"),
        answers="password-of-2\n",
    )
    assert result.exit_code == 0, result.output
    host = Initiator(HOST_2, credentials=Credentials("user-2", b"password-of-2"))
    config = load_config(Path("config.toml"))
    async with (
        serving(config, source.parent) as live,
        Session.connect(Portal(*live.address()), TARGET, host) as session,
    ):
        await session.ready(0)
        assert (await session.inquiry(0))[8:36] == b"LIO-ORG TCMU device     0002"
        serial = f"0{ceph_iscsi.WWN}"
        assert (await session.vital_product_data(0, 0x80))[4:] == serial.encode()
        assert bytes.fromhex(naa_of(serial)[4:]) in await session.vital_product_data(0, 0x83)
        assert (await session.capacity(0)).block_count == 16 << 11


def test_import_does_not_overwrite_a_config(source):
    shutil.copy(source, "moved.toml")
    result = init("moved.toml", "--from", source.name)
    assert result.exit_code == 2
    assert "already exists" in result.output


def test_import_rejects_the_disk_option(source):
    result = init("moved.toml", "--from", source.name, "--disk", "a.img=1GiB")
    assert result.exit_code == 2
    assert "--from can only be used together with --portal" in result.output


def test_configuration_is_read_from_the_ceph_cluster(source, ceph, monkeypatch):
    monkeypatch.setenv("CEPH_CONF", str(ceph.conf))
    missing = init("moved.toml", "--from", "rbd:rbd")
    assert missing.exit_code == 1
    assert "object gateway.conf" in missing.output
    run_tool(["rados", "-c", ceph.conf, "-p", "rbd", "put", "gateway.conf", source])
    result = init("moved.toml", "--from", "rbd:rbd")
    assert result.exit_code == 0, result.output
    assert Path("moved.toml").exists()
