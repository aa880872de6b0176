"""Configurations of ceph-iscsi are read in the formats of all its versions."""

import copy
import json
from pathlib import Path

import pytest

from pyiscsi_target.config.editing.ceph_iscsi import (
    MAX_BYTES,
    Login,
    Logins,
    naa_of,
    parse_gateways,
    read_gateways,
)
from pyiscsi_target.config.load import ConfigError
from tests.support.ceph import ceph_iscsi
from tests.support.ceph.ceph_iscsi import ADDRESSES, ENCRYPTED, HOST_1, HOST_2, TARGET, WWN

IMAGES = ["rbd/data", "ssd/quorum"]
VERSIONS = range(1, 12)
PLAIN = ("host-1-user", "password-of-1")
MUTUAL = ("gateways", "password-of-g")


def document(version):
    clients = {
        HOST_1: ceph_iscsi.client(
            version, {"rbd/data": 0, "ssd/quorum": 3}, PLAIN, MUTUAL if version > 3 else ("", "")
        ),
        HOST_2: ceph_iscsi.client(version, {"ssd/quorum": 0}, ("host-2-user", ENCRYPTED)),
    }
    target = ceph_iscsi.target(version, clients, IMAGES)
    return ceph_iscsi.stored(version, IMAGES, {TARGET: target})


def parse(content):
    return parse_gateways(json.dumps(content).encode(), Path("gateway.conf"))


@pytest.mark.parametrize("version", VERSIONS)
def test_every_format_version_is_parsed(tmp_path, version):
    gateways = read_gateways(ceph_iscsi.write(tmp_path, document(version)))
    assert [(str(one), one.wwn) for one in gateways.images] == [
        ("rbd/data", f"0{WWN}"),
        ("ssd/quorum", f"1{WWN}"),
    ]
    (target,) = gateways.targets
    assert (target.name, target.is_open, target.addresses) == (TARGET, False, tuple(ADDRESSES))
    first, second = target.clients
    assert {lun: str(image) for lun, image in first.luns.items()} == {
        0: "rbd/data",
        3: "ssd/quorum",
    }
    assert first.logins == Logins(Login(*PLAIN), Login(*MUTUAL) if version > 3 else None)
    assert (first.name, second.name) == (HOST_1, HOST_2)
    login = second.logins.initiator
    assert login is not None
    assert (login.user, login.is_encrypted) == ("host-2-user", True)


@pytest.mark.parametrize("version", range(6, 12))
def test_open_target_maps_all_its_disks(version):
    target = ceph_iscsi.target(version, {}, IMAGES, acl_enabled=False)
    (read,) = parse(ceph_iscsi.stored(version, IMAGES, {TARGET: target})).targets
    assert read.is_open
    assert {lun: str(image) for lun, image in read.luns.items()} == dict(enumerate(IMAGES))


def test_decrypted_secret_is_used_despite_its_encryption_flag():
    """The gateway API leaves the flag set."""
    content = document(11)
    login = content["targets"][TARGET]["clients"][HOST_2]["auth"]
    login["password"] = "password-of-2"
    assert login["password_encryption_enabled"]
    client = parse(content).targets[0].clients[1]
    assert client.logins.initiator == Login("host-2-user", "password-of-2")


def test_encrypted_secret_is_prompted_for():
    asked = []

    def ask(user, purpose):
        asked.append((user, purpose))
        return "password-of-2"

    (target,) = parse(document(11)).with_passwords(ask).targets
    assert asked == [("host-2-user", HOST_2)]
    assert target.clients[1].logins.initiator == Login("host-2-user", "password-of-2")


def test_repr_hides_secrets():
    shown = repr(parse(document(11)))
    assert PLAIN[0] in shown
    assert PLAIN[1] not in shown


def test_empty_configuration_has_no_images_or_targets():
    gateways = parse({"version": 3, "disks": {}, "gateways": {}, "clients": {}, "groups": {}})
    assert (gateways.images, gateways.targets) == ((), ())


@pytest.mark.parametrize(
    ("wwn", "naa"),
    [
        ("4fc1071d-7e2f-4df0-95c8-925a617e2d62", "naa.60014054fc1071d7e2f4df095c8925a6"),
        ("4FC1071D-7E2F-4DF0-95C8-925A617E2D62", "naa.60014054fc1071d7e2f4df095c8925a6"),
        ("disk-7", "naa.6001405d700000000000000000000000"),
    ],
)
def test_naa_is_derived_from_the_wwn(wwn, naa):
    assert naa_of(wwn) == naa


# Damaged files


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "is empty; look for"),
        (b"\n", "is empty"),
        (b'{"version": 11, "disks": {', "is not valid JSON"),
        (b"\xff\xfe{}", "is not valid JSON"),
        (b"[" * 100_000, "is not valid JSON (nested too deeply)"),
        (b"[]", "is not a JSON object"),
        (b"{}", "version: is missing"),
        (b'{"version": true}', "version: is not of type int"),
        (b" " * (MAX_BYTES + 1), "is larger than 16 MiB"),
    ],
    ids=["empty", "blank", "cut off", "binary", "deep", "list", "none", "type", "large"],
)
def test_invalid_file_is_rejected(tmp_path, content, message):
    path = tmp_path / "gateway.conf"
    path.write_bytes(content)
    with pytest.raises(ConfigError) as error:
        read_gateways(path)
    assert str(error.value).startswith(f"{path}: {message}")


def test_unreadable_file_is_rejected(tmp_path):
    for path in (tmp_path, tmp_path / "missing"):
        with pytest.raises(ConfigError, match="cannot be read"):
            read_gateways(path)


CLIENT = ("targets", TARGET, "clients", HOST_1)


@pytest.mark.parametrize(
    ("keys", "value", "message"),
    [
        (("disks",), [], "disks: is not a JSON object"),
        (("disks", "rbd/data"), None, 'disks."rbd/data": is not a JSON object'),
        (("disks", "rbd/data", "pool"), None, 'disks."rbd/data".pool: is missing'),
        (("disks", "rbd/data", "wwn"), 7, "wwn: is not of type str"),
        ((*CLIENT, "luns", "rbd/data", "lun_id"), "0", "lun_id: is not of type int"),
        ((*CLIENT, "luns", "rbd/data", "lun_id"), 3, "has the same LUN (3) as"),
        ((*CLIENT, "luns", "rbd/gone"), {"lun_id": 9}, '"rbd/gone": is not in `disks`'),
        ((*CLIENT, "auth", "username"), None, "auth.username: is missing"),
        ((*CLIENT, "auth"), "none", "auth: is not a JSON object"),
        (("targets", TARGET, "ip_list"), "192.0.2.1", "ip_list: is not of type list"),
    ],
)
def test_damaged_entry_is_reported_with_its_key(keys, value, message):
    content = copy.deepcopy(document(11))
    table = content
    for key in keys[:-1]:
        table = table[key]
    table[keys[-1]] = value
    with pytest.raises(ConfigError) as error:
        parse(content)
    assert message in str(error.value)
