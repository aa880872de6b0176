"""Importing from ceph-iscsi: hosts see the same disks, and no host gains access."""

import pytest

from pyiscsi_target.config.editing.ceph_iscsi import parse_gateways
from pyiscsi_target.config.editing.ceph_iscsi_import import take_over
from pyiscsi_target.config.load import ConfigError, load_config, warnings_of
from pyiscsi_target.server.access.acl import ConfiguredTargets, Source
from tests.support.ceph import ceph_iscsi
from tests.support.ceph.ceph_iscsi import (
    ENCRYPTED,
    HOST_1,
    HOST_2,
    TARGET,
    WWN,
    auth,
    client,
    target,
)

IMAGES = ["rbd/data", "ssd/quorum"]
BOTH = {"rbd/data": 0, "ssd/quorum": 1}
ONE, TWO = ("user-1", "password-of-1"), ("user-2", "password-of-2")
VERSION = 11


def run_import(folder, targets, *, images=IMAGES, **more):
    """Import the targets, and return the written config and the result with its notes."""
    document = ceph_iscsi.stored(VERSION, images, targets, **more)
    path = folder / "moved.toml"
    gateways = parse_gateways(ceph_iscsi.write(folder, document).read_bytes(), path)
    done = take_over(gateways, path)
    for file in done.missing:
        assert not file.exists()
        file.write_text("password-written", encoding="utf-8")
        file.chmod(0o600)
    config = load_config(path)
    assert not warnings_of(config, path)
    return config, done


def luns_of(config, initiator, name=TARGET):
    luns = ConfiguredTargets(config).luns_for(name, initiator, Source("192.0.2.9"))
    return None if luns is None else dict(luns)


def test_disk_keeps_its_identifiers(tmp_path):
    config, _ = run_import(
        tmp_path, {TARGET: target(VERSION, {HOST_1: client(VERSION, BOTH)}, IMAGES)}
    )
    disk = config.disks["data"]
    assert disk.path == "rbd:rbd/data"
    assert (disk.vendor, disk.product, disk.revision) == ("LIO-ORG", "TCMU device", "0002")
    assert (disk.serial, disk.naa) == (f"0{WWN}", "naa.60014050fc1071d7e2f4df095c8925a6")
    assert luns_of(config, HOST_1) == {0: "data", 1: "quorum"}
    assert luns_of(config, HOST_2) is None


def test_each_host_keeps_its_luns_and_its_secret(tmp_path):
    """With a shared secret, one host could impersonate another and reach its disks."""
    clients = {
        HOST_1: client(VERSION, BOTH, ONE, ("gateways", "password-of-g")),
        HOST_2: client(VERSION, {"ssd/quorum": 0}, TWO),
    }
    config, _ = run_import(tmp_path, {TARGET: target(VERSION, clients, IMAGES)})
    assert luns_of(config, HOST_1) == {0: "data", 1: "quorum"}
    assert luns_of(config, HOST_2) == {0: "quorum"}
    first, second = config.targets[TARGET].initiators
    assert not config.targets[TARGET].chap
    assert [(one.user, one.secret.reveal()) for one in first.chap] == [("user-1", b"password-of-1")]
    assert first.mutual_chap is not None
    assert first.mutual_chap.secret.reveal() == b"password-of-g"
    assert [(one.user, one.secret.reveal()) for one in second.chap] == [
        ("user-2", b"password-of-2")
    ]


def test_a_group_gets_a_short_config(tmp_path):
    """The hosts of a group have the same LUNs, and often share a secret."""
    hosts = [f"{HOST_1}{number}" for number in range(9)]
    clients = {host: client(VERSION, BOTH, ONE, group="cluster") for host in hosts}
    groups = {"cluster": {"disks": {}, "members": hosts}}
    config, done = run_import(tmp_path, {TARGET: target(VERSION, clients, IMAGES, groups=groups)})
    assert [str(rule) for rule in config.targets[TARGET].initiators] == hosts
    assert len(config.targets[TARGET].chap) == 1
    assert not done.missing
    text = (tmp_path / "moved.toml").read_text(encoding="utf-8")
    assert text.count("luns") == text.count("chap =") == 1
    assert (tmp_path / "moved.user-1.chap-secret").stat().st_mode & 0o077 == 0


def test_each_target_keeps_its_own_disks(tmp_path):
    second = f"{TARGET}-2"
    targets = {
        TARGET: target(VERSION, {HOST_1: client(VERSION, {"rbd/data": 0})}, IMAGES[:1]),
        second: target(VERSION, {HOST_1: client(VERSION, {"ssd/data": 0})}, ["ssd/data"]),
    }
    config, _ = run_import(tmp_path, targets, images=["rbd/data", "ssd/data"])
    assert luns_of(config, HOST_1) == {0: "data"}
    assert luns_of(config, HOST_1, second) == {0: "ssd-data"}
    assert config.disks["ssd-data"].path == "rbd:ssd/data"


def test_open_target_allows_every_host_with_its_secret(tmp_path):
    open_target = target(VERSION, {}, IMAGES, acl_enabled=False, auth=auth(VERSION, ONE))
    config, _ = run_import(tmp_path, {TARGET: open_target})
    assert luns_of(config, HOST_2) == {0: "data", 1: "quorum"}
    assert [one.user for one in config.targets[TARGET].chap] == ["user-1"]


def test_discovery_chap_is_imported(tmp_path):
    targets = {TARGET: target(VERSION, {HOST_1: client(VERSION, BOTH)}, IMAGES)}
    config, _ = run_import(tmp_path, targets, discovery_auth=auth(VERSION, ONE, TWO))
    discovery = config.server.discovery
    assert [one.user for one in discovery.chap] == ["user-1"]
    assert discovery.mutual_chap is not None


def test_encrypted_secrets_are_listed_as_missing_files(tmp_path):
    """Encrypted secrets cannot be compared, so each gets its own file."""
    other = ENCRYPTED[::-1]
    clients = {
        HOST_1: client(VERSION, BOTH, ("user", ENCRYPTED)),
        HOST_2: client(VERSION, BOTH, ("user", other)),
    }
    config, done = run_import(tmp_path, {TARGET: target(VERSION, clients, IMAGES)})
    names = ["moved.user.chap-secret", "moved.user.chap-secret-2"]
    assert {file.name: user for file, user in done.missing.items()} == dict.fromkeys(names, "user")
    assert [rule.chap[0].secret.path.name for rule in config.targets[TARGET].initiators] == names


def test_unusual_names_are_imported_safely(tmp_path):
    images = ["rbd/-vm disk.1-", "rbd/vm-disk.1", "rbd/\u00e9", "ssd/\u00e9", "ssd/" + "x" * 200]
    luns = {image: lun for lun, image in enumerate(images)}
    login = ("../user: \u00e9", "password-of-1")
    name = "iqn.1994-05.com.redhat:HOST"
    targets = {TARGET: target(VERSION, {name: client(VERSION, luns, login)}, images)}
    config, _ = run_import(tmp_path, targets, images=images)
    assert [config.disks[disk].path for disk in config.targets[TARGET].luns.values()] == [
        f"rbd:{image}" for image in images
    ]
    assert luns_of(config, name) is not None
    (chap,) = config.targets[TARGET].chap
    assert chap.user == login[0]
    assert chap.secret.path.parent == tmp_path


# What cannot be carried over


@pytest.mark.parametrize(
    ("disk", "key", "note"),
    [
        ({"backstore": "rbd"}, "product", "used the backstore rbd"),
        ({"wwn": ""}, "serial", "has no `wwn`"),
    ],
)
def test_unknown_disk_identifier_is_omitted_with_a_note(tmp_path, disk, key, note):
    targets = {TARGET: target(VERSION, {HOST_1: client(VERSION, BOTH)}, IMAGES)}
    disks = ceph_iscsi.stored(VERSION, IMAGES, targets)["disks"]
    disks["rbd/data"].update(disk)
    config, done = run_import(tmp_path, targets, disks=disks)
    assert getattr(config.disks["data"], key) is None
    assert getattr(config.disks["quorum"], key) is not None
    assert any(note in one for one in done.notes)


@pytest.mark.parametrize(
    ("second_host", "note"),
    [
        (client(VERSION, BOTH), "has no CHAP secret"),
        (client(VERSION, {}, TWO), "has no disks on"),
    ],
)
def test_host_without_access_is_omitted_with_a_note(tmp_path, second_host, note):
    clients = {HOST_1: client(VERSION, BOTH, ONE), HOST_2: second_host}
    config, done = run_import(tmp_path, {TARGET: target(VERSION, clients, IMAGES)})
    assert luns_of(config, HOST_2) is None
    assert any(one.startswith(HOST_2) and note in one for one in done.notes)


def test_mutual_chap_is_disabled_if_it_reuses_a_secret(tmp_path):
    """RFC 7143 section 9.2.1 forbids it, and so does the config."""
    clients = {
        HOST_1: client(VERSION, BOTH, ONE, ("gateways", TWO[1])),
        HOST_2: client(VERSION, BOTH, TWO),
    }
    config, done = run_import(tmp_path, {TARGET: target(VERSION, clients, IMAGES)})
    assert all(rule.mutual_chap is None for rule in config.targets[TARGET].initiators)
    assert any("mutual CHAP was turned off" in one for one in done.notes)


def test_skipped_settings_and_targets_get_a_note(tmp_path):
    clients = {HOST_1: client(VERSION, {"rbd/data": 0})}
    targets = {
        TARGET: target(VERSION, clients, IMAGES, controls={"immediate_data": False}),
        f"{TARGET}-2": target(VERSION, {}, []),
    }
    config, done = run_import(tmp_path, targets, version=12)
    assert ([*config.disks], [*config.targets]) == (["data"], [TARGET])
    for note in (
        "immediate_data = False",
        "rbd:ssd/quorum",
        "192.0.2.1, 192.0.2.2",
        "has format version 12",
        f"{TARGET}-2 was skipped",
    ):
        assert any(note in one for one in done.notes), note


def test_failed_import_writes_nothing(tmp_path):
    short = {HOST_1: client(VERSION, BOTH, ("user", "short"))}
    with pytest.raises(ConfigError, match="contains a secret of 5 bytes"):
        run_import(tmp_path, {TARGET: target(VERSION, short, IMAGES)})
    assert [path.name for path in tmp_path.iterdir()] == ["gateway.conf"]
    with pytest.raises(ConfigError, match="no target has a disk"):
        run_import(tmp_path, {TARGET: target(VERSION, {}, IMAGES)})
