"""The config of two gateways: its requirements, and how a server finds its own entry."""

import pytest

from pyiscsi_target.config.gateways import OWN_NAME, own_gateway
from pyiscsi_target.config.load import ConfigError, load_config
from tests.support.servers.server import toml_document

HERE, ELSEWHERE = "127.0.0.1:3260", "192.0.2.1:3260"
DISK = {"path": "rbd:rbd/data"}


def write(folder, portals, **tables):
    path = folder / "config.toml"
    gateways = {f"gateways.{name}": {"portals": addresses} for name, addresses in portals.items()}
    document = toml_document({"disks.data": DISK, **gateways, **tables})
    path.write_text(document, encoding="utf-8")
    return path


def test_gateway_is_identified_by_its_addresses(tmp_path):
    config = load_config(write(tmp_path, {"a": [ELSEWHERE], "b": [HERE]}))
    assert own_gateway(config.gateways) == "b"
    assert config.server.portals == config.gateways["b"].portals


def test_variable_selects_the_gateway_if_both_are_local(tmp_path, monkeypatch):
    path = write(tmp_path, {"a": [HERE], "b": ["127.0.0.1:3261"]})
    assert own_gateway(load_config(path).gateways) is None
    monkeypatch.setenv(OWN_NAME, "b")
    assert [*map(str, load_config(path).server.portals)] == ["127.0.0.1:3261"]


@pytest.mark.parametrize(
    ("portals", "tables", "message"),
    [
        ({"a": [HERE]}, {}, "gateways: must define exactly two gateways, not 1"),
        ({"a": [HERE], "b": [HERE]}, {}, "is also a portal of gateway"),
        ({"a": [HERE], "b": [ELSEWHERE, "192.0.2.2"]}, {}, "needs as many addresses as"),
        ({"a": [HERE], "b": ["0.0.0.0:3260"]}, {}, "cannot be the target of a redirect"),
        (
            {"a": [HERE], "b": [ELSEWHERE]},
            {"disks.file": {"path": "file.img", "size": "1 GiB"}},
            "disks.file.path: is not a Ceph image",
        ),
        (
            {"a": [HERE], "b": [ELSEWHERE]},
            {"server": {"portals": [HERE]}},
            "server.portals: each gateway has its own portals",
        ),
    ],
)
def test_invalid_gateway_config_is_rejected(tmp_path, portals, tables, message):
    with pytest.raises(ConfigError) as refused:
        load_config(write(tmp_path, portals, **tables))
    assert message in str(refused.value)
