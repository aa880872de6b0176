"""`portal disable`, `portal enable` and `portal list`."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import (
    CommandFailed,
    ConnectionLost,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
    discover,
)
from pyiscsi_target.config.load import ConfigError
from pyiscsi_target.server import connections, local_addresses
from tests.support.frontends.commands import change, error_kind, result_of
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

STORAGE, MANAGEMENT = "127.0.0.2", "127.0.0.1"
OWNER, OTHER = (Initiator(f"iqn.2026-11.example.test:{name}") for name in ("owner", "other"))
ALL_ADDRESSES = {"portals": ["0.0.0.0:0"]}
TWO_PORTALS = {"portals": [f"{MANAGEMENT}:0", f"{STORAGE}:0"]}


def portals_of(live):
    """Return the portals on the management network and on the storage network."""
    return Portal(MANAGEMENT, live.address(0)[1]), Portal(STORAGE, live.address(-1)[1])


async def states(file):
    portals = (await result_of(file, "portal", "list"))["portals"]
    return {one["address"]: one["enabled"] for one in portals}


@pytest.mark.slow
@pytest.mark.parametrize("server", [ALL_ADDRESSES, TWO_PORTALS], ids=["wildcard", "two portals"])
async def test_disabled_address_is_unusable_and_reservations_are_kept(tmp_path, server):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, server=server), tmp_path) as live:
        management, storage = portals_of(live)
        text, ports = file.read_text(), dict(live.app.running.ports)
        async with Session.connect(storage, TARGET, OWNER) as owner:
            await owner.ready(0)
            await Reservations(owner, 0).register(7)
            await Reservations(owner, 0).reserve(7, ReservationType.WRITE_EXCLUSIVE)
            (before,) = await discover(storage, OWNER)

            await change(file, "portal", "disable", MANAGEMENT)
            assert (await states(file))[MANAGEMENT] is False
            with pytest.raises(ConnectionLost):
                await discover(management, OTHER)
            with pytest.raises(ConnectionLost):
                await Session.connect(management, TARGET, OTHER)
            (after,) = await discover(storage, OWNER)
            assert after.addresses == before.addresses[-1:]
            assert live.app.running.ports == ports
            await owner.write(0, 0, b"x" * 512)

            await change(file, "portal", "enable", MANAGEMENT)
            assert all((await states(file)).values())
            assert file.read_text() == text
            async with Session.connect(management, TARGET, OTHER) as other:
                await other.ready(0)
                with pytest.raises(CommandFailed):
                    await other.write(0, 0, b"y" * 512)


@pytest.mark.slow
async def test_sessions_on_the_address_are_closed_only_with_force(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "LOGOUT_TIMEOUT_S", 0)
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, server=ALL_ADDRESSES), tmp_path) as live:
        management, storage = portals_of(live)
        await live.connect(address=(MANAGEMENT, management.port))  # a login that has just begun
        async with (
            Session.connect(management, TARGET, OTHER) as cut_off,
            Session.connect(storage, TARGET, OWNER) as unaffected,
        ):
            assert await error_kind(file, "portal", "disable", MANAGEMENT) == "in_use"
            preview = await change(file, "portal", "disable", MANAGEMENT, "--dry-run", "--force")
            (session,) = preview["changes"][0]["sessions"]
            assert OTHER.name in session
            await cut_off.ready(0)

            await change(file, "portal", "disable", MANAGEMENT, "--force")
            await cut_off.wait_closed()
            await live.until(lambda: len(live.app.connections.open) == 1)
            await unaffected.ready(0)


@pytest.mark.slow
async def test_disabled_address_is_neither_advertised_nor_suggested(tmp_path):
    server = {**TWO_PORTALS, "advertise": [MANAGEMENT, STORAGE], "disabled_addresses": [MANAGEMENT]}
    async with serving(config_of(tmp_path, server=server), tmp_path) as live:
        (target,) = await discover(portals_of(live)[1], OWNER)
        assert [portal.host for portal in target.portals] == [STORAGE]
        connect = await asyncio.to_thread(ask, tmp_path / "state", "connect", target=TARGET)
        for text in (str(connect["lines"]), str(live.app.overview().urls)):
            assert STORAGE in text
            assert MANAGEMENT not in text


async def test_address_that_has_disappeared_is_listed_and_can_be_enabled(tmp_path, monkeypatch):
    monkeypatch.setattr(local_addresses, "_interfaces", list)
    file = tmp_path / "config.toml"
    config_of(tmp_path, server={**ALL_ADDRESSES, "disabled_addresses": ["FE80:0::1%eth9"]})
    assert await states(file) == {"fe80::1": False, "0.0.0.0": True}
    await change(file, "portal", "enable", "fe80::1%7")
    assert await states(file) == {"0.0.0.0": True}


@pytest.mark.parametrize(
    ("command", "address", "kind"),
    [
        ("disable", "0.0.0.0", "invalid"),
        ("disable", "127.0.0.1:3260", "invalid"),
        ("disable", "198.51.100.77", "not_found"),
        ("enable", STORAGE, "not_found"),
    ],
)
async def test_unsuitable_address_changes_nothing(tmp_path, command, address, kind):
    file, text = tmp_path / "config.toml", config_of(tmp_path).source.text
    assert await error_kind(file, "portal", command, address) == kind
    assert file.read_text() == text


@pytest.mark.parametrize("address", ["::", "server.example", "192.0.2.0/24", 5])
def test_config_accepts_only_single_addresses(tmp_path, address):
    with pytest.raises(ConfigError, match="disabled_addresses"):
        config_of(tmp_path, server={"disabled_addresses": [address]})
