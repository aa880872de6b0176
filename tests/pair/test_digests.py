"""Two gateways compare their configs, and name the key that differs."""

from pyiscsi_target.config.load import load_config
from pyiscsi_target.pair.digests import Difference, Digests
from tests.support.servers.server import toml_document

TARGET = 'targets."iqn.2026-11.example.test:disks"'


KEY, OTHER_KEY = "00" * 32, "01" * 32
PASSWORD = "a password of hosts"


def digests(folder, *, alias="a", password=PASSWORD, key=KEY, **disk):
    folder.mkdir(exist_ok=True)
    (folder / "secret").write_text(f"{password}\n", encoding="utf-8")
    path = folder / "config.toml"
    chap = {"user": "cluster", "secret_file": "secret"}
    tables = {
        "server": {"discovery": {"chap": chap}},
        "disks.data": {"path": "rbd:rbd/data", "size": "1 GiB", **disk},
        TARGET: {
            "luns": {"0": "data"},
            "initiators": ["*", "192.0.2.0/24"],
            "alias": alias,
            "chap": chap,
        },
    }
    path.write_text(toml_document(tables), encoding="utf-8")
    return Digests.of(load_config(path), key)


def test_the_same_config_in_other_folders_is_equal(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b")
    assert one.difference(other) is None
    assert one.sum == other.sum


def test_another_disk_is_harmful_and_named_first(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", serial="1", alias="b")
    assert one.difference(other) == Difference("disks.data.serial", is_harmful=True)


def test_what_hosts_do_not_write_to_is_harmless(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", alias="b")
    difference = one.difference(other)
    assert difference is not None
    assert difference.key.endswith(".alias")
    assert not difference.is_harmful


def test_a_disk_that_was_resized_on_one_machine_is_the_same(tmp_path):
    assert digests(tmp_path / "a").difference(digests(tmp_path / "b", size="2 GiB")) is None


def test_a_disk_that_one_machine_does_not_know_yet_is_harmless(tmp_path):
    one = digests(tmp_path / "a")
    known = {key: value for key, value in one.disks.items() if not key.startswith("disks.data.")}
    difference = one.difference(Digests(known, one.others))
    assert difference == Difference("disks.data.path", is_harmful=False)


def test_another_password_is_harmless_and_named(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", password="another password")
    difference = one.difference(other)
    assert difference == Difference("server.discovery.chap[0].secret_file", is_harmful=False)


def test_nothing_tells_whether_a_password_was_guessed(tmp_path):
    """Without the key, its digest says nothing. With it, each says the same 16 bits."""
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", key=OTHER_KEY)
    assert one.passwords is not None
    assert other.passwords is not None
    assert len(one.passwords) == 2
    (digest,) = set(one.passwords.values())
    assert len(digest) == 4
    assert digest not in other.passwords.values()
    assert not any("secret" in key for key in (*one.disks, *one.others))
