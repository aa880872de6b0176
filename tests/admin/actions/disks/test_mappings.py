"""`disk map`, `disk unmap` and `target remove --keep-disks`."""

import asyncio

import pytest

from pyiscsi_target.admin.actions.disks import mappings
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import (
    ClientError,
    CommandFailed,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, error_kind, fails, listed, result_of, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.example.test:other"
NODE1, NODE2 = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"
DISKS = {name: {"path": f"{name}.img", "size": MIB} for name in ("a", "b")}
BLOCK = b"x" * 512


def connect(live, target=TARGET, name=NODE1):
    return Session.connect(Portal(*live.address()), target, Initiator(name))


@pytest.mark.slow
async def test_unmapped_disk_is_unreachable_and_keeps_its_identity_and_reservation(tmp_path):
    file = tmp_path / "config.toml"
    async with (
        serving(config_of(tmp_path, disks=DISKS), tmp_path) as live,
        connect(live) as owner,
        connect(live, name=NODE2) as other,
    ):
        await owner.ready(1)
        await Reservations(owner, 1).register(7)
        await Reservations(owner, 1).reserve(7, ReservationType.WRITE_EXCLUSIVE)
        before = (await listed("disk", file))["b"]
        assert before["connected"]
        assert await error_kind(file, "disk", "unmap", "b") == "in_use"
        await owner.write(1, 0, BLOCK)

        unmapped = await change(file, "disk", "unmap", tmp_path / "b.img", "--force")
        assert (unmapped["disk_info"]["luns"], unmapped["disk_info"]["connected"]) == ([], False)
        with pytest.raises(CommandFailed):
            await owner.write(1, 0, b"y" * 512)
        await owner.ready(0)
        assert (await asyncio.to_thread(ask, tmp_path / "state", "status"))["problems"] == []

        mapped = await change(file, "disk", "map", "b")
        assert mapped["disk_info"] == before | {"allocated_bytes": pytest.approx(0, abs=MIB)}
        for session in (owner, other):
            await session.ready(1)
        with pytest.raises(CommandFailed):
            await other.write(1, 0, b"z" * 512)
        await owner.write(1, 1, BLOCK)
    assert (tmp_path / "b.img").read_bytes()[:1024] == BLOCK * 2


@pytest.mark.slow
async def test_unmap_waits_for_a_write_in_flight(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live, connect(live) as host:
        await host.ready(1)
        store = live.hold("b")
        write = asyncio.create_task(host.write(1, 0, BLOCK))
        await store.begun.get()
        unmap = asyncio.create_task(change(file, "disk", "unmap", "b", "--force"))
        await live.until(lambda: "b" not in live.app.running.config.targets[TARGET].disks)
        await host.ready(0)
        assert not unmap.done()
        store.gate.set()
        await unmap
        assert not live.app._units["b"].tasks.unfinished
        write.cancel()
        await asyncio.gather(write, return_exceptions=True)


@pytest.mark.slow
async def test_disks_return_to_their_luns_while_no_node_is_connected(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        for name in ("a", "b"):
            await change(file, "disk", "detach", name)
        attached = await change(file, "disk", "attach", tmp_path / "b.img")
        assert attached["lun"] == 1
        (warning,) = attached["warnings"]
        assert "no LUN 0" in warning
        attached = await change(file, "disk", "attach", tmp_path / "a.img")
        assert (attached["lun"], attached["warnings"]) == (0, [])


@pytest.mark.slow
async def test_disk_that_has_had_several_luns_gets_the_latest(tmp_path):
    file, targets = tmp_path / "config.toml", {TARGET: {"luns": {0: "a", 2: "b"}}}
    async with serving(config_of(tmp_path, disks=DISKS, targets=targets), tmp_path):
        await change(file, "disk", "unmap", "b")
        await change(file, "disk", "map", "b", "--lun", 10)
        await change(file, "disk", "unmap", "b")
        mapped = await change(file, "disk", "map", "b")
        assert (mapped["lun"], mapped["warnings"]) == (10, [])


@pytest.mark.slow
async def test_new_disk_gets_the_lowest_lun_with_a_warning_if_it_was_another_disks(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        for name in ("a", "b"):
            await change(file, "disk", "detach", name)
        added = await change(file, "disk", "add", "b", "1MiB", "--dry-run")
        assert added["lun"] == 0
        assert 'previously disk "a"' in added["warnings"][0]


async def test_former_lun_belongs_to_the_disk_and_not_to_its_name(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        await change(file, "disk", "detach", "a")
        await change(file, "disk", "unmap", "b")
        returned = await change(file, "disk", "map", "b", "--dry-run")
        assert returned["lun"] == 1

        await change(file, "disk", "detach", "b")
        await change(file, "disk", "add", "b", "1MiB", "--no-target")
        namesake = await change(file, "disk", "map", "b", "--dry-run")
        assert namesake["lun"] == 0


@pytest.mark.slow
async def test_lun_that_a_session_has_used_is_not_given_to_another_disk(tmp_path):
    file, config = tmp_path / "config.toml", {TARGET: {"luns": {0: "a"}}}
    async with (
        serving(config_of(tmp_path, disks=DISKS, targets=config), tmp_path) as live,
        connect(live) as host,
    ):
        await host.ready(0)
        assert await error_kind(file, "disk", "map", "b", "--lun", 0) == "exists"
        assert await error_kind(file, "disk", "map", "a") == "exists"
        assert await error_kind(file, "disk", "unmap", "b") == "not_found"
        await change(file, "disk", "unmap", "a", "--force")
        assert await error_kind(file, "disk", "map", "b", "--lun", 0) == "in_use"
        assert (await change(file, "disk", "map", "b"))["lun"] == 1
        assert (await change(file, "disk", "map", "a"))["lun"] == 0


@pytest.mark.slow
async def test_refusal_to_reuse_a_lun_suggests_force_only_to_a_command_that_has_it(tmp_path):
    file = tmp_path / "config.toml"
    add = ("disk", "add", file, "new", "1MiB", "--lun", 0)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        async with connect(live) as host:
            await host.ready(0)
            assert "--force" in await fails("disk", "detach", file, "a", status=1)
            await change(file, "disk", "detach", "a", "--force")
            for options in ([], ["--dry-run"]):
                refusal = await fails(*add, *options, status=1)
                assert "another LUN" in refusal
                assert "--force" not in refusal
        await live.until(lambda: not live.app.connections.sessions.by_key)
        await succeeds(*add)


@pytest.mark.slow
async def test_unmap_affects_only_the_given_target(tmp_path):
    file, targets = tmp_path / "config.toml", {TARGET: {}, OTHER: {}}
    async with (
        serving(config_of(tmp_path, disks=DISKS, targets=targets), tmp_path) as live,
        connect(live, OTHER) as host,
    ):
        await host.ready(0)
        assert await error_kind(file, "disk", "unmap", "a") == "invalid"  # which target?
        await change(file, "disk", "unmap", "a", "--target", TARGET)
        await host.write(0, 0, BLOCK)
        assert await error_kind(file, "target", "remove", OTHER, "--keep-disks") == "in_use"
        await change(file, "target", "remove", OTHER, "--keep-disks", "--force")
        with pytest.raises(ClientError):
            await host.write(0, 0, BLOCK)
        assert list(await listed("disk", file)) == ["a", "b"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "luns", ['luns.0 = "a"', 'luns = { 0 = "a" }', '[targets."T".initiators.luns]\n0 = "a"']
)
async def test_initiator_whose_last_lun_is_unmapped_does_not_get_the_targets_luns(tmp_path, luns):
    file = tmp_path / "config.toml"
    text = f"""
        [disks.a]
        path = "a.img"
        [disks.b]
        path = "b.img"
        [targets."T"]
        luns = {{ 0 = "a", 1 = "b" }}
        [[targets."T".initiators]]
        name = "{NODE1}"
        {luns}
    """
    file.write_text(text.replace('"T"', f'"{TARGET}"'))
    await change(file, "disk", "unmap", "a")
    assert NODE1 in (await change(file, "disk", "map", "a"))["warnings"][0]
    assert load_config(file).targets[TARGET].initiators[0].luns == {}


REMOVALS = [
    ("disk", "detach", "b"),
    ("disk", "unmap", "b"),
    ("target", "remove", TARGET),
    ("target", "remove", TARGET, "--keep-disks"),
]


async def reserve(owner):
    await owner.ready(1)
    await Reservations(owner, 1).register(7)
    await Reservations(owner, 1).reserve(7, ReservationType.WRITE_EXCLUSIVE)


async def reserve_and_leave(live):
    async with connect(live) as owner:
        await reserve(owner)
    await live.until(lambda: not live.app.connections.open)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("words", REMOVALS, ids=" ".join)
async def test_reserved_disk_is_removed_once_nobody_is_connected_and_stays_fenced(tmp_path, words):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        original = file.read_text()
        async with connect(live) as owner:
            await reserve(owner)
            assert await error_kind(file, *words, "--ignore-reservations") == "in_use"
        await live.until(lambda: not live.app.connections.open)
        assert not (await result_of(file, *words, "--dry-run"))["harmful"]
        (warning,) = (await change(file, *words))["warnings"]
        assert '"b" is reserved' in warning
        assert not any("b" in target.disks for target in live.app.running.config.targets.values())

        file.write_text(original)
        await succeeds("reload", file)
        async with connect(live, name=NODE2) as fenced:
            await fenced.ready(1)
            with pytest.raises(CommandFailed, match=r"RESERVATION.CONFLICT"):
                await fenced.write(1, 0, BLOCK)


@pytest.mark.parametrize("settings", [{"path": "ram:"}, {"discard_on_exit": True}], ids=str)
async def test_reserved_volatile_disk_is_removed_only_on_request(tmp_path, settings):
    file = tmp_path / "config.toml"
    (tmp_path / "b.img").write_bytes(bytes(MIB))
    disks = DISKS | {"b": DISKS["b"] | settings}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await reserve_and_leave(live)
        for words in REMOVALS:
            assert await error_kind(file, *words) == "in_use"
        await change(file, "disk", "detach", "b", "--ignore-reservations")


async def test_pending_edit_does_not_hide_that_a_reserved_disk_is_volatile(tmp_path):
    file = tmp_path / "config.toml"
    disks = DISKS | {"b": DISKS["b"] | {"path": "ram:"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await reserve_and_leave(live)
        file.write_text(file.read_text().replace("ram:", "b.img"))
        assert await error_kind(file, "disk", "detach", "b") == "in_use"


async def test_reservation_is_not_ignored_if_a_reload_has_just_removed_its_disk(
    tmp_path, monkeypatch
):
    """Without the disk's settings, it is unknown whether the disk is volatile."""

    def without_b(file, state_dir, config):
        return config.model_copy(update={"disks": {"a": config.disks["a"]}})

    monkeypatch.setattr(mappings, "running_config", without_b)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        await reserve_and_leave(live)
        assert await error_kind(tmp_path / "config.toml", "disk", "unmap", "b") == "in_use"


async def test_map_reports_the_other_targets_of_the_disk_and_their_users(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        await change(file, "target", "add", OTHER, "--allow", NODE2)
        idle = await change(file, "disk", "map", "a", "--target", OTHER)
        assert f'Disk "a" is also on target {TARGET}.' in idle["messages"]
        assert not idle["warnings"]
        async with connect(live), connect(live, OTHER, NODE2):
            for options in (["--dry-run"], []):
                used = await change(file, "disk", "map", "b", "--target", OTHER, *options)
                assert used["warnings"] == [
                    f'Disk "b" is also on target {TARGET}, where it is in use by {NODE1}.'
                ]
