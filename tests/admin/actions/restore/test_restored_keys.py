"""Each key of a disk, a target or the server survives a backup, or is reported as left out."""

import json
import shutil
import tomllib
from typing import get_args

import pytest
import tomlkit
from click.testing import CliRunner
from pydantic import BaseModel

from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.manifest import OmittedKey, write_manifest
from pyiscsi_target.backup.portable import portable_config
from pyiscsi_target.cli import main
from pyiscsi_target.config.load import config_from_text, load_config
from pyiscsi_target.config.messages import spell
from pyiscsi_target.config.model import DiskConfig, ServerConfig, TargetConfig
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, read_image, run
from tests.support.storage.images import MIB

CHAP = {
    "chap": {"user": "node", "secret_file": "one-way"},
    "mutual_chap": {"user": "target", "secret_file": "mutual"},
}
LIMITS = {"max_iops": 500, "max_throughput": "5 MiB/s"}
SERVER = {
    "portals": ["127.0.0.2:0"],
    "advertise": ["192.0.2.1:3260"],
    "disabled_addresses": ["192.0.2.2"],
    "state_dir": "state",
    "moves": True,
    "ceph_conf": "ceph.conf",
    "ceph_user": "iscsi",
    "ceph_object": "lab",
    "disk_folders": ["."],
    "parent_folders": ["."],
    "web": "127.0.0.1:1",
    "web_https": True,
    "web_certificate": "certificate.pem",
    "web_private_key": "key.pem",
    "metrics": "127.0.0.1:2",
    "backup_folder": "backups",
    "on_problem": ["true"],
    "discovery": CHAP,
    "memory_limit": "100 MiB",
    "max_connections": 50,
    "max_connections_per_address": 20,
    "poll_us": 0,
    "login_timeout_s": 5,
    "ping_interval_s": 6,
    "ping_timeout_s": 7,
    "drain_timeout_s": 8,
}
DISKS = {  # no disk can have all keys
    "a": {
        **LIMITS,
        "path": "a.vhdx",
        "description": "Data",
        "block_size": 4096,
        "physical_block_size": 8192,
        "size": MIB,
        "ignore_children": True,
        "close_when_unmapped": True,
        "removable": True,
        "multi_writer": True,
        "write_cache": True,
        "io_route": "threads",
        "thin": False,
        "odx": True,
        "space_limit": "100 MiB",
        "space_warning": "1 MiB",
        "vendor": "VENDOR",
        "product": "Product",
        "revision": "2",
        "serial": "serial",
        "naa": "naa.6001405f2a3b4c5d6e7f8091a2b3c4d5",
        "eui64": "eui.3766663562363837",
        "t10_id": "FREEBSD MYDEVID",
    },
    "fixed": {"path": "f.img", "format": "vhd", "size": MIB, "kind": "fixed", "read_only": True},
    "child": {"path": "child.vhd", "differencing_of": "parent.vhd", "copy_offload": False},
    "scratch": {"path": "scratch.img", "size": MIB, "discard_on_exit": True},
    "dvd": {"path": "empty:", "cdrom": True},
}
TARGET_KEYS = {
    **CHAP,
    "enabled": False,
    "luns": {"0": "a", "1": "child"},
    "initiators": [{"name": "iqn.*", "address": "::1", "luns": {"0": "a"}, **CHAP, **LIMITS}],
    "alias": "Cluster",
    "description": "The cluster",
    "header_digest": "required",
    "data_digest": "off",
    "connections_per_session": 2,
    "limits": {
        "max_recv_data_segment_length": 8192,
        "max_burst_length": 16384,
        "first_burst_length": 4096,
        "max_outstanding_r2t": 2,
        "initial_r2t": True,
        "immediate_data": False,
        "max_sessions": 9,
        "queue_depth": 10,
    },
}
CONFIG = {"server": SERVER, "disks": DISKS, "targets": {TARGET: TARGET_KEYS}}
# A restore chooses the paths, and `test_an_image_keeps_its_format_size_and_kind` covers the rest.
OF_IMAGES = {"path", "state_dir", "format", "size", "kind"}


def sections_in(hint):
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return [hint]
    return [section for part in get_args(hint) for section in sections_in(part)]


def missing_keys(section, table):
    """Yield the keys of a section and of its subtables that `table` does not set."""
    table = table[0] if isinstance(table, list) else table
    for name, field in section.model_fields.items():
        if (key := field.alias or name) not in table:
            yield key
            continue
        for inner in sections_in(field.annotation):
            yield from missing_keys(inner, table[key])


def values_in(value, directory, path=()):
    """Return the values of a config by their paths, with secrets in place of their files."""
    if path[-1:] == ("secret_file",):
        return {path: (directory / value).read_text()}
    if isinstance(value, list) and isinstance(value[0], dict):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        return {path: value}
    values = {}
    for key, one in value.items():
        values |= values_in(one, directory, (*path, key))
    return values


def lost_keys(lab, file, table=()):
    """Return the keys in a table of CONFIG that the config in `file` lacks or has changed."""
    restored = values_in(tomllib.loads(file.read_text()), file.parent)
    lost = set()
    for path, value in values_in(CONFIG, lab).items():
        is_compared = path[: len(table)] == table and path[-1] not in OF_IMAGES
        if is_compared and restored.get(path) != value:
            lost.add(spell(path))
    return lost


def reported_keys(warnings):
    lists = [text.partition("left out: ")[2] for text in warnings if "left out: " in text]
    return {key for text in lists for key in text.split(", ")}


def result_of(*words):
    result = CliRunner().invoke(main, [*map(str, words), "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def empty_config(directory):
    (directory / "new").mkdir()
    file = directory / "new" / "config.toml"
    file.write_text('[server]\nportals = ["127.0.0.1:0"]\n', encoding="utf-8")
    return file


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """A lost server with every key. Its secrets and its backup in `backups` have survived."""
    lab = tmp_path_factory.mktemp("keys")
    for name in ("one-way", "mutual"):
        (lab / name).touch(0o600)
        (lab / name).write_text(f"secret-{name}")
    run("disk", "create", lab / "a.vhdx", "--size", MIB, "--sector-size", 4096)
    run("disk", "create", lab / "f.img", "--size", MIB, "--format", "vhd", "--kind", "fixed")
    run("disk", "create", lab / "scratch.img", "--size", MIB)
    run("disk", "create", lab / "parent.vhd", "--size", MIB)
    run("disk", "create", lab / "child.vhd", "--parent", lab / "parent.vhd")
    (lab / "config.toml").write_text(tomlkit.dumps(CONFIG), encoding="utf-8")
    (lab / "state").mkdir()
    run("backup", lab / "config.toml", lab / "backups")
    for image in (*lab.glob("*.img"), *lab.glob("*.vhd*")):
        image.unlink()
    shutil.rmtree(lab / "state")
    return lab


@pytest.fixture(scope="module")
def recovered(lab, tmp_path_factory):
    file = empty_config(tmp_path_factory.mktemp("recovered"))
    return file, result_of("backups", "restore-server", file, lab / "backups")


def test_every_key_is_tested():
    """Add a new key to the config above."""
    disk = {key: value for table in DISKS.values() for key, value in table.items()}
    assert [*missing_keys(DiskConfig, disk)] == ["data_pool"]  # see the next test
    assert not [*missing_keys(ServerConfig, SERVER), *missing_keys(TargetConfig, TARGET_KEYS)]


def test_a_backup_records_the_keys_that_need_ceph(tmp_path):
    disks = {"a": {"path": "rbd:pool/a", "size": MIB, "data_pool": "erasure"}}
    gateways = {"one": {"portals": ["127.0.0.1:1"]}, "two": {"portals": ["192.0.2.2:1"]}}
    file, text = tmp_path / "config.toml", tomlkit.dumps({"disks": disks, "gateways": gateways})
    saved = portable_config(text, file, config_from_text(file, text), ())
    assert [spell(one.path) for one in saved.omitted] == ["gateways", "disks.a.data_pool"]
    assert not config_from_text(file, saved.text).gateways


def test_a_recovery_reports_exactly_the_keys_that_it_loses(lab, recovered):
    file, result = recovered
    assert lost_keys(lab, file) == {*result["left_out"]}
    # The warning omits the keys for which the new server has its own values.
    own = {f"server.{key}" for key in tomlkit.parse(file.read_text())["server"]}
    assert own & {*result["left_out"]}
    assert reported_keys(result["warnings"]) == {*result["left_out"]} - own
    assert {key for key in result["left_out"] if not key.startswith("server.")} == {
        "disks.a.ignore_children",
        "disks.child.differencing_of",
    }


def test_an_image_keeps_its_format_size_and_kind(recovered):
    disk = load_config(recovered[0]).disks["fixed"]
    image = recovered[0].parent / disk.path
    assert (image.suffix, len(read_image(image))) == (".vhd", MIB)
    assert image.stat().st_size == MIB + 512  # the footer


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--original-format"]])
def test_a_restore_to_a_directory_reports_exactly_the_keys_that_it_loses(lab, tmp_path, options):
    result = result_of("restore", lab / "backups", tmp_path, "--yes", *options)
    lost = lost_keys(lab, tmp_path / "config.toml")
    assert lost == reported_keys(result["warnings"])
    assert ("disks.a.space_limit" in lost) == (not options)


def test_a_deleted_disk_and_a_copy_keep_their_settings(lab, tmp_path):
    file = empty_config(tmp_path)
    result = result_of("backups", "restore", file, lab / "backups", "a")
    assert lost_keys(lab, file, ("disks", "a")) == reported_keys(result["warnings"])
    run("backups", "restore", file, lab / "backups", "a", "--as-copy")
    disks = tomllib.loads(file.read_text())["disks"]
    assert disks["a-copy"]["space_limit"] == "100 MiB"
    unique = {"serial", "naa", "eui64", "t10_id"}
    assert disks["a"].keys() - disks["a-copy"].keys() == {"description", *unique}


@pytest.mark.slow
def test_a_limit_that_the_restored_image_has_outgrown_is_reported(tmp_path):
    (tmp_path / "data.img").write_bytes(b"data" * (MIB // 4) + bytes(63 * MIB))
    lab = Lab(tmp_path, {"a": {"path": "a.vhdx", "space_limit": "20 MiB"}})
    run("disk", "convert", tmp_path / "data.img", lab.directory / "a.vhdx")
    lab.back_up()
    warning = "space_limit: 20 MiB leaves the image no room to grow"
    assert warning in run("backups", "restore", lab.config, lab.destination, "a", "--as-copy")
    assert warning in run(
        "restore", lab.destination, tmp_path / "into", "--yes", "--original-format"
    )


@pytest.mark.slow
def test_the_manifest_cannot_set_other_keys_or_limit_a_raw_image(tmp_path):
    lab = Lab(tmp_path)
    lab.back_up()
    backup = Backup.load(lab.backups()[-1])
    hostile = {
        ("server", "on_problem"): ["/bin/true"],
        ("disks", "a", "differencing_of"): "/x.vhdx",
        ("disks", "a", "space_limit"): "1 GiB",
    }
    backup.manifest.omitted = [OmittedKey(path=path, value=one) for path, one in hostile.items()]
    write_manifest(backup.path, backup.manifest)
    for image in lab.directory.glob("*.img"):
        image.unlink()
    file, into = empty_config(tmp_path), tmp_path / "into"
    for config, words in (
        (file, ("backups", "restore-server", file, lab.destination)),
        (into / "config.toml", ("restore", lab.destination, into, "--yes", "--original-format")),
    ):
        result = result_of(*words)
        assert reported_keys(result["warnings"]) >= {*map(spell, hostile)}
        assert not any(path[-1] in config.read_text() for path in hostile)
