"""An entry whose settings are hidden is pointed out, and moved only by a command."""

import pytest

from pyiscsi_target.config.access.acl_order import SETTINGS
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import InitiatorRule
from pyiscsi_target.server.reload.plan import revokes_access
from tests.support.frontends.commands import change, listed, result_of, succeeds
from tests.support.protocol.peer import INITIATOR as NODE
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NETWORK = "10.0.0.0/8"
LIMITED = {"name": NODE, "max_iops": 5}
TABLE = f'[targets."{TARGET}"]\ninitiators = '
ENTRY = f'[[targets."{TARGET}".initiators]]\n'


def config_with(directory, *rules):
    return config_of(directory, targets={TARGET: {"initiators": rules}})


def test_every_setting_of_an_entry_is_known():
    assert InitiatorRule.model_fields.keys() == {"name", "address", *SETTINGS}


@pytest.mark.parametrize(
    "text",
    [
        f'{TABLE}["{NETWORK}", "eui.*", "{NODE}"]\n',
        f'{TABLE}["{NETWORK}",\n  "eui.*", "{NODE}"]\n',
        f'{TABLE}[\n  "{NETWORK}",\n  "eui.*",\n  "{NODE}"]\n',
        f'{TABLE}[\n  "{NETWORK}", # 3\n  "eui.*",\n\n  # 1\n  "{NODE}" # 2\n]\n',
        f'{TABLE}[ # 1\n  # 3\n  "{NETWORK}",\n  "eui.*",\n  {{name="{NODE}"}}, # 2\n  # 4\n]\n',
        f'{ENTRY}address = "{NETWORK}" # 2\n{ENTRY}name = "eui.*"\n\n# 1\n{ENTRY}name = "{NODE}"',
    ],
)
async def test_entry_moves_with_its_comments(tmp_path, text):
    file = tmp_path / "config.toml"
    file.write_text(text)
    await change(file, "target", "change", TARGET, "--initiator", NODE, "--set", "max_iops=5")
    assert [*map(str, load_config(file).targets[TARGET].initiators)] == [NODE, NETWORK, "eui.*"]
    comments = [int(part[0]) for part in file.read_text().split("# ")[1:]]
    assert comments == [*range(1, text.count("#") + 1)]


def test_move_that_changes_settings_is_a_revocation(tmp_path):
    hidden, plain = config_with(tmp_path, NETWORK, LIMITED), config_with(tmp_path, NETWORK, NODE)
    assert revokes_access(hidden, config_with(tmp_path, LIMITED, NETWORK))
    assert revokes_access(plain, config_with(tmp_path, LIMITED, NETWORK))
    assert not revokes_access(plain, config_with(tmp_path, NODE, NETWORK))
    assert not revokes_access(hidden, config_with(tmp_path, "eui.*", NETWORK, LIMITED, "*"))


async def test_list_points_out_a_hidden_setting_until_it_is_set_again(tmp_path):
    file = tmp_path / "config.toml"
    config_with(tmp_path, NETWORK, LIMITED)
    warning = (await listed("target", file))[TARGET]["initiators"][1]["warning"]
    assert NETWORK in warning
    assert warning in (await succeeds("target", "list", file)).output
    await change(file, "target", "change", TARGET, "--initiator", NODE, "--set", "max_iops=5")
    assert not any(one["warning"] for one in (await listed("target", file))[TARGET]["initiators"])


async def test_deny_uses_the_address_of_a_session(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_with(tmp_path, NODE, NETWORK, "127.0.0.0/8"), tmp_path) as live:
        assert NETWORK in str((await change(file, "deny", NODE, "--dry-run"))["warnings"])
        await live.log_in()
        warnings = str((await change(file, "deny", NODE))["warnings"])
        assert "from 127.0.0.1" in warnings
        assert NETWORK not in warnings
        assert "can still log in" in str((await result_of(file, "deny", NODE))["warnings"])


async def test_replacing_the_list_of_a_renamed_target_warns(tmp_path):
    config_with(tmp_path, NODE, NETWORK)
    words = ("target", "change", TARGET, "--iqn", f"{TARGET}2", "--allow", NETWORK)
    assert NODE in str((await change(tmp_path / "config.toml", *words))["warnings"])


async def test_entry_that_cannot_move_is_reported_once(tmp_path):
    config_with(tmp_path, {"address": NETWORK, "max_iops": 9}, NODE)
    words = ("target", "change", TARGET, "--initiator", NODE, "--set", "max_iops=5")
    for _ in range(2):
        (warning,) = (await change(tmp_path / "config.toml", *words))["warnings"]
        assert NETWORK in warning
