"""`target change`, and the names by which commands find a target."""

import json
import socket

import pytest

from pyiscsi_target.client import (
    Credentials,
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    Session,
)
from pyiscsi_target.config.load import load_config
from pyiscsi_target.server.running_config import RunningConfig
from tests.support.frontends.commands import change, error_kind, listed, result_of, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NEW = "iqn.2026-11.example.test:new"
NODE1, NODE2 = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"
SECRET, MUTUAL = " forward-secret ", "mutual-secret-\N{LATIN SMALL LETTER U WITH DIAERESIS}"
CHANGE = ("target", "change", TARGET)
BOTH = ("--chap-stdin", "--mutual-stdin")


def connect(live, name, credentials=None, target=TARGET):
    initiator = Initiator(name, credentials=credentials)
    return Session.connect(Portal(*live.address()), target, initiator)


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.glob("*config*")}


@pytest.mark.slow
async def test_initiators_and_secrets_change_in_one_step(tmp_path, monkeypatch):
    file, applied, apply = tmp_path / "config.toml", [], RunningConfig.change
    config = config_of(tmp_path, targets={TARGET: {"initiators": [NODE1]}})
    async with serving(config, tmp_path) as live:
        monkeypatch.setattr(RunningConfig, "change", lambda *it: applied.append(1) or apply(*it))
        options = ("--allow", f"IQN:{NODE2}", "--chap-user", "lab", *BOTH)
        result = await change(file, *CHANGE, *options, stdin=f"{SECRET}\r\n{MUTUAL}\r\n")
        assert len(applied) == 1
        assert SECRET.strip() not in str(result) + file.read_text()
        credentials = Credentials("lab", SECRET.encode(), "target", MUTUAL.encode())
        for name, offered in ((NODE2, None), (NODE1, credentials)):
            with pytest.raises(LoginRefused):
                await connect(live, name, offered)
        async with connect(live, NODE2, credentials) as added:
            await added.ready(0)


@pytest.mark.slow
async def test_rejected_or_previewed_change_leaves_no_trace(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path):
        before = files_in(tmp_path)
        for options, stdin in (
            (BOTH, f"{SECRET}\n{SECRET}"),
            (BOTH, f"{SECRET}\nshort"),
            (BOTH, SECRET),
            (("--mutual-stdin",), MUTUAL),
            (("--chap", "on"), None),
            (("--chap", "off", "--chap-stdin"), SECRET),
            (("--chap-stdin", "--max-burst-length", 1), SECRET),
            (("--allow", ""), None),
            (("--allow", NODE1, "--deny-all"), None),
            (("--allow", "MACAddress:00-15-5D-01-02-03"), None),
            (("--allow", "DNSName:my node"), None),
            (("--allow", f"{NODE1} at 192.0.2.7"), None),
            (("--iqn", "sql"), None),
        ):
            kind = await error_kind(file, *CHANGE, "--description", "x", *options, stdin=stdin)
            assert kind == "invalid", options
        await change(file, *CHANGE, *BOTH, "--dry-run", stdin=f"{SECRET}\n{MUTUAL}")
        assert files_in(tmp_path) == before


@pytest.mark.slow
async def test_chap_directions_are_changed_and_turned_off_separately(tmp_path):
    file = tmp_path / "config.toml"
    config_of(tmp_path)

    async def users(*options, stdin=None):
        info = (await change(file, *CHANGE, *options, stdin=stdin))["target_info"]
        return info["chap_users"], info["mutual_chap_user"], len(files_in(tmp_path)) - 1

    assert await users("--chap", "off") == ([], None, 0)
    assert await users("--chap-stdin", stdin=SECRET) == (["initiator"], None, 1)
    assert await users("--mutual-stdin", stdin=MUTUAL) == (["initiator"], "target", 2)
    assert await users("--chap-user", "lab") == (["lab"], "target", 2)
    assert await users("--chap-stdin", stdin="another-secret") == (["lab"], "target", 2)
    assert load_config(file).targets[TARGET].chap[0].secret.reveal() == b"another-secret"
    assert await users("--mutual-chap", "off") == (["lab"], None, 1)
    assert await users("--mutual-stdin", stdin=MUTUAL) == (["lab"], "target", 2)
    assert await users("--chap", "off") == ([], None, 0)


async def test_initiators_that_stay_keep_their_settings_and_order(tmp_path):
    file = tmp_path / "config.toml"
    rules = [
        {"name": NODE1, "address": "192.0.2.1", "max_iops": 5},
        {"name": NODE2, "luns": {}},
        "iqn.2026-11.a.b:* iqn.2026-11.c.d:*",
        "2001:db8::7",
    ]
    before = config_of(tmp_path, targets={TARGET: {"initiators": rules}}).targets[TARGET].initiators
    text, info = file.read_text(), (await listed("target", file))[TARGET]
    same = [f"--allow={rule['id']}" for rule in reversed(info["initiators"])]
    same += (f"--{key.replace('_', '-')}={value}" for key, value in info["limits"].items())
    await change(file, *CHANGE, *same, "--iqn", TARGET, "--state", "enabled")
    assert file.read_text() == text

    wanted = ("IPAddress:192.0.2.9", "iqn:IQN.2026-11.c.d:*", NODE1.upper())
    await change(file, *CHANGE, *(f"--allow={one}" for one in wanted))
    first, second, added = load_config(file).targets[TARGET].initiators
    assert (first, second, str(added)) == (before[0], before[3], "192.0.2.9")
    assert (await change(file, *CHANGE, "--deny-all"))["target_info"]["initiators"] == []


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "text",
    [
        '# ours\n[targets."T"]\n[[targets."T".initiators]]\nname = "*"\n\n[server]\n\n'
        '# limits\n[targets."T".limits]\nqueue_depth = 9\n',
        '[targets]\n"T".initiators = ["*"]\n"T".limits.queue_depth = 9\n',
        'targets = { "T" = { initiators = ["*"], limits = { queue_depth = 9 } } }\n',
        '[targets."T"]\ninitiators = ["*"]\nlimits = { queue_depth = 9 }\n',
    ],
)
async def test_new_iqn_keeps_the_settings_and_the_name_in_every_layout(tmp_path, text):
    file = tmp_path / "config.toml"
    file.write_text(text.replace('"T"', f'"{TARGET.upper()}"'))
    await change(file, *CHANGE, "--iqn", NEW, "--first-burst-length", 8192)
    ((name, target),) = load_config(file).targets.items()
    assert (name, target.alias, len(target.initiators)) == (NEW, "disks", 1)
    assert (target.limits.queue_depth, target.limits.first_burst_length) == (9, 8192)
    assert file.read_text().count("#") == text.count("#")


@pytest.mark.slow
async def test_new_iqn_requires_force_while_there_are_sessions_or_registrations(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path) as live:
        async with connect(live, NODE1) as host:
            await host.ready(0)
            assert await error_kind(file, *CHANGE, "--iqn", NEW) == "in_use"
            assert await error_kind(file, *CHANGE, "--state", "disabled") == "in_use"
            await Reservations(host, 0).register(1)
        assert await error_kind(file, *CHANGE, "--iqn", NEW) == "in_use"
        await change(file, *CHANGE, "--iqn", NEW, "--force")
        with pytest.raises(LoginRefused):
            await connect(live, NODE1)
        async with connect(live, NODE1, target=NEW) as host:
            await host.ready(0)


@pytest.mark.slow
async def test_descriptive_names_are_distinct_and_found_in_any_case(tmp_path):
    file, description = (
        tmp_path / "config.toml",
        'a "b"\n[server] #\N{INTERLINEAR ANNOTATION ANCHOR}0a;',
    )
    config_of(tmp_path)
    names = (
        "sql.prod",
        "SQL-1",
        "SQL_1",
        "SQL 1",
        "\N{CJK UNIFIED IDEOGRAPH-4E00}",
        "-x",
        "name=y",
    )
    add = ("target", "add", "--description", description, "--config", file, "--json", "--")
    iqns = {}
    for name in names:
        info = json.loads((await succeeds(*add, name)).stdout)["target_info"]
        assert (info["display_name"], info["description"]) == (name, description)
        iqns[name] = info["name"]
    assert len(set(iqns.values())) == len(names)
    iqns["SQL 1"] = (await change(file, "target", "change", "sql 1", "--iqn", NEW))["target"]
    for name, iqn in iqns.items():
        found = await result_of(file, "target", "list", f"--target=name={name.swapcase()}")
        assert [one["name"] for one in found["targets"]] == [iqn]
    assert await error_kind(file, "target", "add", "sql_1") == "exists"
    assert await error_kind(file, *CHANGE, "--alias", "sql 1") == "exists"
    assert await error_kind(file, *CHANGE, "--iqn", NEW) == "exists"
    assert await error_kind(file, "target", "remove", "name=sql") == "not_found"  # not sql.prod


async def test_microsoft_iqn_includes_the_server_and_the_name(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "LON-SVR1.lab.example")
    config_of(tmp_path)
    added = await change(tmp_path / "config.toml", "target", "add", "HV02", "--microsoft-iqn")
    assert added["target"] == "iqn.1991-05.com.microsoft:lon-svr1-hv02-target"
    assert added["target_info"]["display_name"] == "HV02"
    await change(tmp_path / "config.toml", "target", "add", NEW, "--microsoft-iqn")
    changed = await change(
        tmp_path / "config.toml", "target", "change", f"name={NEW}", "--iqn", NEW
    )
    assert (changed["target"], changed["target_info"]["display_name"]) == (NEW, NEW)
