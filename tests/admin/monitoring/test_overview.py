"""The overview of a server's targets and portals."""

import pytest

from pyiscsi_target.admin.monitoring.overview import Overview, TargetRow, overview_of
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.values import Endpoint

CONFIG = """
[disks.quorum]
path = "quorum.img"
[disks.scratch]
path = "ram:"
size = "16 MiB"
read_only = true
[targets."iqn.2026-11.lab.example:a"]
luns = { 1 = "scratch", 0 = "quorum" }
initiators = [
    "iqn.*",
    { address = "192.0.2.0/24", luns = { 0 = "quorum" } },
    { name = "eui.*", chap = { user = "y", secret_file = "secret" } },
    { name = "*", luns = {} },
]
chap = { user = "x", secret_file = "secret" }
data_digest = "required"
[targets."iqn.2026-11.lab.example:b"]
"""


def test_overview_lists_luns_access_rules_and_urls(tmp_path):
    (tmp_path / "secret").write_text("never-to-be-shown")
    (tmp_path / "config.toml").write_text(CONFIG)
    config = load_config(tmp_path / "config.toml")
    assert overview_of(config, {"quorum": 2**30}, [Endpoint("::1", 3260)]) == Overview(
        targets=(
            TargetRow(
                name="iqn.2026-11.lab.example:a",
                luns=("0: quorum, 1 GiB", "1: scratch, 16 MiB, read-only, volatile"),
                allowed=(
                    "iqn.*",
                    "192.0.2.0/24 (0: quorum)",
                    "eui.* (own CHAP secret)",
                    "* (no LUNs)",
                ),
                requirements=("CHAP", "data digest"),
            ),
            TargetRow("iqn.2026-11.lab.example:b", (), ("none",), ()),
        ),
        portals=("[::1]:3260",),
        urls=(
            "iscsi://[::1]:3260/iqn.2026-11.lab.example:a/0",
            "iscsi://[::1]:3260/iqn.2026-11.lab.example:a/1",
        ),
    )


@pytest.mark.parametrize(("portal", "host"), [("0.0.0.0", "127.0.0.1"), ("::", "[::1]")])
def test_urls_have_an_address_to_connect_to(tmp_path, portal, host):
    (tmp_path / "secret").write_text("never-to-be-shown")
    (tmp_path / "config.toml").write_text(CONFIG)
    overview = overview_of(load_config(tmp_path / "config.toml"), {}, [Endpoint(portal, 4)])
    assert overview.urls[0] == f"iscsi://{host}:4/iqn.2026-11.lab.example:a/0"


def test_long_initiator_list_is_truncated_with_a_count(tmp_path):
    names = [f"iqn.2026-11.lab.example:host{number}" for number in range(1500)]
    (tmp_path / "config.toml").write_text(
        f'[targets."iqn.2026-11.lab.example:a"]\ninitiators = {names}\n'
    )
    overview = overview_of(load_config(tmp_path / "config.toml"), {}, [Endpoint("::1", 3260)])
    *named, more = overview.targets[0].allowed
    assert named == names[: len(named)]
    assert more == f"and {1500 - len(named):,} more"
