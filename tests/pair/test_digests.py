"""Two gateways compare their configs, and name the key that differs."""

from pyiscsi_target.config.load import load_config
from pyiscsi_target.pair.digests import Difference, Digests
from tests.support.servers.server import toml_document

TARGET = 'targets."iqn.2026-11.example.test:disks"'


KEY, OTHER_KEY = "00" * 32, "01" * 32
SECRET = "a long CHAP secret"


def digests(folder, *, alias="a", secret=SECRET, key=KEY, **disk):
    folder.mkdir(exist_ok=True)
    (folder / "secret").write_text(f"{secret}\n", encoding="utf-8")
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


def test_different_disk_is_harmful_and_reported_first(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", serial="1", alias="b")
    assert one.difference(other) == Difference("disks.data.serial", is_harmful=True)


def test_different_alias_is_harmless(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", alias="b")
    difference = one.difference(other)
    assert difference is not None
    assert difference.key.endswith(".alias")
    assert not difference.is_harmful


def test_different_disk_size_is_not_a_difference(tmp_path):
    assert digests(tmp_path / "a").difference(digests(tmp_path / "b", size="2 GiB")) is None


def test_disk_missing_on_one_gateway_is_harmless(tmp_path):
    one = digests(tmp_path / "a")
    known = {key: value for key, value in one.disks.items() if not key.startswith("disks.data.")}
    difference = one.difference(Digests(known, one.others))
    assert difference == Difference("disks.data.path", is_harmful=False)


def test_different_chap_secret_is_harmless_and_reported(tmp_path):
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", secret="another CHAP secret")
    difference = one.difference(other)
    assert difference == Difference("server.discovery.chap[0].secret_file", is_harmful=False)


def test_secret_digest_is_keyed_and_too_short_to_confirm_a_guess(tmp_path):
    """Without the key, the digest reveals nothing. With it, a secret reveals only 16 bits."""
    one, other = digests(tmp_path / "a"), digests(tmp_path / "b", key=OTHER_KEY)
    assert one.passwords is not None
    assert other.passwords is not None
    assert len(one.passwords) == 2
    (digest,) = set(one.passwords.values())
    assert len(digest) == 4
    assert digest not in other.passwords.values()
    assert not any("secret" in key for key in (*one.disks, *one.others))
