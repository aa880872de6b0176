"""The short names in the status."""

import pytest

from pyiscsi_target.admin.control.names import short_names
from tests.support.servers.live import TARGET, config_of, serving

NODE = "iqn.2026-11.lab.example:{}"
EUI = "eui.02004567a425678d"


@pytest.mark.slow
async def test_status_shortens_iqns_and_keeps_euis(tmp_path):
    node = NODE.format("node1.lab.example")
    targets = {TARGET: {"luns": {0: "disk"}, "initiators": [node, EUI, NODE.format("web*")]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        short = live.app.status.report()["short_names"]
    assert short == {node: "node1", EUI: EUI, TARGET: TARGET.partition(":")[2]}


def test_alias_replaces_only_a_random_name_and_never_takes_another_name():
    own = {"01:5f2b3c8a9d1": "web1", "01:6f2b3c8a9d1": "node1", "node1": "x", "node2": "web2"}
    aliases = {NODE.format(name): alias for name, alias in own.items()}
    short = short_names(aliases, aliases)
    assert [short[name] for name in aliases] == ["web1", "01:6f2b3c8a9d1", "node1", "node2"]
