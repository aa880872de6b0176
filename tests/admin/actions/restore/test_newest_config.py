"""Older data never brings back older targets, LUN maps, access rules or secrets."""

import asyncio
import errno
import re
import shlex
import shutil
from contextlib import closing, nullcontext
from itertools import product

import pytest
import tomlkit

from pyiscsi_target.backup import destination
from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.manifest import CONFIG, MANIFESTS, write_manifest
from pyiscsi_target.client import LoginRefused, Portal, Reservations, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.stored.reservations import document_name, encode_record
from pyiscsi_target.scsi.reservations import State
from pyiscsi_target.state.store import StateStore
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, run
from tests.support.storage.bad_sectors import add_bad_sectors
from tests.support.storage.losses import Loss
from tests.support.system.failing_calls import failing

SAME_TIME = "--copies", "same-time"
SECRET = "the-later-secret"
NODE = "iqn.2026-11.lab.example:node1"


@pytest.fixture
def lab(tmp_path):
    return Loss(tmp_path)


def change_target(lab, **settings):
    document = tomlkit.parse(lab.config.read_text())
    document["targets"][TARGET].update(settings)
    lab.config.write_text(tomlkit.dumps(document))


def require_secret(lab, secret=SECRET):
    file = lab.directory / "secret"
    file.touch(0o600)
    file.write_text(secret)
    change_target(lab, chap={"user": "node", "secret_file": file.name})


def target_of(lab):
    return load_config(lab.config).targets[TARGET]


def secrets_of(lab):
    (target,) = tomlkit.parse(lab.config.read_text()).unwrap()["targets"].values()
    chaps = target.get("chap")
    return [(lab.directory / chaps["secret_file"]).read_text()] if chaps else []


def test_node_without_the_later_secret_cannot_read_one_point_in_time(lab):
    async def log_in(server):
        async with Session.connect(Portal(*server.address), TARGET):
            pass

    lab.change("a")
    require_secret(lab)
    lab.back_up("--disk", "a")
    lab.lose("a", "b")
    with lab.serving() as server:
        output = lab.recover(*SAME_TIME)
        with pytest.raises(LoginRefused):
            asyncio.run(log_in(server))
    assert (lab.data(), secrets_of(lab)) == (lab.backed_up, [SECRET])
    assert f"with the config of {lab.backups()[1]}" in output
    assert "no target" not in output


@pytest.mark.slow
async def test_one_point_in_time_keeps_the_later_secret_in_the_web_ui(lab, tmp_path):
    require_secret(lab)
    await asyncio.to_thread(lab.back_up, "--disk", "a")
    lab.lose("a", "b")
    (directory := tmp_path / "new").mkdir()
    server = {"backup_folder": str(lab.destination)}
    async with serving_web_api(directory, server=server, disks={}, targets={}) as page:
        request = {"folder": str(lab.destination), "copies": "same-time"}
        await page.do(await page.preview("restore-server", **request))
        assert load_config(page.config).targets[TARGET].chap


def test_named_backup_gets_the_newest_rules_and_secrets(lab):
    require_secret(lab, "a-revoked-secret")
    lab.back_up()
    lab.change("a")
    require_secret(lab)
    change_target(lab, initiators=[NODE])
    lab.back_up()
    lab.lose("a", "b")
    lab.recover(folder=lab.backups()[1])
    assert (lab.data(), secrets_of(lab)) == (lab.backed_up, [SECRET])
    assert [rule.name for rule in target_of(lab).initiators] == [NODE]


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("writer", ["this server", "a copy", "a copy with another config"])
def test_newer_config_in_another_destination_is_used_if_it_is_this_servers(lab, tmp_path, writer):
    other = tmp_path / "other"
    run("schedule", "add", lab.config, "other", other)
    lab.back_up()
    require_secret(lab)
    run("backup", lab.config, other, "--disk", "a")
    (later,) = map(Backup.load, other.glob("2*"))
    changes = {"a copy": {"host": "copy"}, "a copy with another config": {"config": "/copy.toml"}}
    rewrite(later, **changes.get(writer, {}))
    lab.lose()
    lab.recover()
    assert secrets_of(lab) == ([SECRET] if writer == "this server" else [])


def rewrite(backup, **changes):
    for file in backup.path.glob("*manifest*"):
        file.unlink()
    write_manifest(backup.path, backup.manifest.model_copy(update=changes))


@pytest.mark.slow
def test_newer_config_in_the_same_destination_is_used_after_the_host_was_renamed(lab):
    require_secret(lab)
    lab.back_up()
    rewrite(Backup.load(lab.backups()[1]), host="renamed")
    lab.lose("a", "b")
    lab.recover(folder=lab.backups()[0])
    assert secrets_of(lab) == [SECRET]


@pytest.mark.slow
def test_named_backup_of_an_earlier_lab_keeps_its_own_targets(lab):
    shutil.rmtree(lab.state_dir)
    lab.state_dir.mkdir()
    lab.back_up()
    lab.lose("a", "b")
    lab.recover(folder=lab.backups()[0])
    assert target_of(lab).luns == {0: "a", 1: "b"}


def test_removed_disk_does_not_take_the_lun_of_its_namesake(lab):
    run("disk", "detach", "b", "--config", lab.config)
    (image := lab.directory / "new.img").write_bytes(b"late" * 2**18)
    run("disk", "attach", image, "--lun", 1, "--config", lab.config)
    run("disk", "rename", "new", "b", "--config", lab.config)
    lab.back_up("--disk", "b")
    lab.lose("a", "b")
    output = lab.recover(folder=lab.backups()[0])
    assert (lab.data(), target_of(lab).luns) == (lab.backed_up, {0: "a"})
    assert 'Disk "b" is on no target' in output
    assert 'Disk "a" is on no target' not in output
    run("disk", "map", "b", "--config", lab.config)


def test_renamed_disk_gets_its_newest_luns_settings_and_jobs(lab):
    run("disk", "rename", "a", "c", "--config", lab.config)
    run("disk", "change", "c", "--set", "write_cache=false", "--config", lab.config)
    run("schedule", "add", lab.config, "later", lab.destination)
    change_target(lab, luns={"0": "b"}, initiators=[{"name": NODE, "luns": {"0": "c"}}, "*"])
    lab.back_up("--disk", "c")
    lab.lose("a", "b")
    result = lab.result(*SAME_TIME)
    assert (target_of(lab).luns, target_of(lab).initiators[0].luns) == ({0: "b"}, {0: "a"})
    assert not load_config(lab.config).disks["a"].write_cache
    assert [job["name"] for job in result["jobs"]] == ["later"]


@pytest.mark.slow
def test_key_that_was_removed_since_does_not_return_with_one_point_in_time(lab):
    async def register(key):
        async with lab.session() as session:
            await session.ready(1)
            await Reservations(session, 1).register(key, aptpl=True)

    for key, options in (1, ()), (2, ("--disk", "a")):
        for file in lab.state_dir.glob(f"{document_name('b')}*"):
            file.unlink()
        with lab.serving():
            asyncio.run(register(key))
            lab.back_up(*options)
    lab.lose("a", "b")
    lab.recover(*SAME_TIME)
    assert lab.keys("b") == [2]


def store_key(lab, disk, key):
    """Make `key` the only one that is registered at a disk of the stopped server."""
    nexus = f"{NODE},i,0x000000000001", 1
    record = encode_record(State(registrations={nexus: key}, aptpl=True))
    with closing(StateStore(lab.state_dir)) as state:
        state.save(document_name(disk), {"disk": disk, "boot_id": "", **record})


@pytest.mark.parametrize("has_later_config", [False, True])
def test_key_returns_only_from_a_config_that_is_not_older_than_the_copy(
    lab, tmp_path, has_later_config
):
    run("schedule", "add", lab.config, "other", tmp_path / "other")
    for key in (1, 2):
        store_key(lab, "b", key)
        lab.back_up("--disk", "b")
    copy = Backup.load(lab.backups()[-1])
    rewrite(copy, files=copy.manifest.files | {CONFIG: "junk"})
    if has_later_config:
        run("backup", lab.config, tmp_path / "other", "--disk", "a")
        # Backups within one second get names that are ahead of the clock, so catch up with them.
        (later,) = (tmp_path / "other").glob("2*")
        later.rename(later.with_name(copy.path.name))
    lab.lose("a", "b")
    lab.recover("--copies", "newest", "--use", "a=backup")
    assert lab.keys("b") == ([2] if has_later_config else [])


def test_deleted_disk_without_an_identity_is_not_taken_for_another_such_disk(lab, monkeypatch):
    monkeypatch.setattr(destination, "seeds_in", lambda records: {"b": lab.seeds["b"]})
    run("disk", "detach", "a", "--config", lab.config)
    lab.images["a"].unlink()
    (image := lab.directory / "new.img").write_bytes(b"late" * 2**18)
    run("disk", "attach", image, "--config", lab.config)
    lab.back_up()
    run("backups", "restore", lab.config, lab.backups()[0], "a", "--alone")
    assert lab.data()["a"] == lab.backed_up["a"]


def test_deleted_disk_returns_to_the_luns_that_it_had_last(lab):
    run("disk", "rename", "a", "c", "--config", lab.config)
    change_target(lab, luns={"0": "b"}, initiators=[{"name": NODE, "luns": {"5": "c"}}, "*"])
    lab.back_up("--disk", "b")
    run("disk", "detach", "c", "--config", lab.config)
    lab.images["a"].unlink()
    lab.back_up()
    run("backups", "restore", lab.config, lab.backups()[0], "a", "--alone")
    assert (target_of(lab).luns, target_of(lab).initiators[0].luns) == ({0: "b"}, {5: "a"})


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("change", ["secret", "rule"])
def test_restore_into_a_directory_takes_older_access_only_from_a_named_backup(lab, change):
    require_secret(lab, "a-revoked-secret")
    lab.back_up()
    if change == "secret":
        require_secret(lab)
    else:
        change_target(lab, initiators=[NODE])
    lab.back_up("--disk", "a")
    assert lab.restored(status=2) is None
    assert "restore-server" in lab.output
    assert lab.restored(source=lab.backups()[1]) == lab.disks
    assert lab.restored("--disk", "a") == {"a": lab.disks["a"]}


def break_manifests(monkeypatch, backup, number=errno.EIO):
    add_bad_sectors(monkeypatch, *(backup / name for name in MANIFESTS), number=number)


def paste_commands(output, about):
    """Run the commands in the line that contains `about`."""
    (line,) = [line for line in output.splitlines() if about in line]
    commands = re.findall(r"pyiscsi-target ([^`]+)", line)
    assert commands
    for command in commands:
        run(*shlex.split(command))


def recover_by(road, lab, first):
    """Restore the older backup `first`, and return the resulting config's path and the output."""
    if road.startswith("restore"):
        assert lab.restored(source=first if road == "restore backup" else None) == lab.backed_up
        return lab.into / "config.toml", lab.output
    lab.lose("a", "b")
    output = lab.recover(folder=first if road == "backup" else None)
    assert lab.data() == lab.backed_up
    return lab.config, output


@pytest.mark.slow(after=3)
@pytest.mark.parametrize(
    ("road", "number"),
    [
        ("destination", errno.EACCES),
        ("restore", errno.EIO),
        ("backup", errno.EHOSTDOWN),
        ("destination", errno.EIO),
        *product(("backup", "restore backup"), (errno.EIO, errno.EACCES)),
        ("restore backup", errno.EHOSTDOWN),
        ("restore", errno.EACCES),
    ],
)
def test_unreadable_later_backup_withholds_only_the_access(lab, monkeypatch, road, number):
    lab.change("a")
    require_secret(lab)
    lab.back_up()
    first, second = lab.backups()
    break_manifests(monkeypatch, second, number)
    config, output = recover_by(road, lab, first)
    assert not load_config(config).targets[TARGET].enabled
    assert str(second) in output
    for _ in range(2):
        paste_commands(output, "left disabled")
        target = load_config(config).targets[TARGET]
        assert (target.enabled, len(target.chap)) == (True, 1)


@pytest.mark.parametrize("has_own_map", [False, True])
def test_deleted_disk_stays_unmapped_beside_an_unreadable_later_backup(
    lab, monkeypatch, has_own_map
):
    if has_own_map:
        change_target(lab, initiators=[{"name": NODE, "luns": {"0": "b", "5": "a"}}, "*"])
    for _ in range(2):
        lab.back_up()
    *_, intact, broken = lab.backups()
    break_manifests(monkeypatch, broken)
    run("disk", "detach", "a", "--config", lab.config)
    lab.images["a"].unlink()
    output = run("backups", "restore", lab.config, intact, "a", "--alone")
    assert lab.data() == lab.backed_up
    assert "a" not in target_of(lab).disks
    paste_commands(output, "is not mapped")
    assert target_of(lab).luns == {0: "a", 1: "b"}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("road", ["backup", "restore backup"])
def test_unreadable_middle_backup_withholds_nothing(lab, road):
    for _ in range(2):
        lab.back_up()
    first, middle, _ = lab.backups()
    for name in MANIFESTS:
        (middle / name).unlink()
    config, _ = recover_by(road, lab, first)
    assert load_config(config).targets[TARGET].enabled


@pytest.mark.parametrize("road", ["backup", "restore backup"])
def test_target_that_was_disabled_gets_no_advice_to_enable_it(lab, road):
    change_target(lab, enabled=False)
    lab.back_up()
    second = lab.backups()[1]
    (lab.destination / "2999-01-01T00-00-00Z").mkdir()
    assert "left disabled" not in recover_by(road, lab, second)[1]


def test_later_backup_of_another_user_withholds_only_the_access(lab):
    lab.back_up()
    with failing(lab.backups()[1], "open", number=errno.EACCES):
        recover_by("destination", lab, None)
    assert not target_of(lab).enabled


def test_unrelated_directories_that_cannot_be_read_withhold_nothing(lab):
    (lab.destination / "other-lab" / "2999-01-01T00-00-00Z").mkdir(parents=True)
    (denied := lab.destination / "lost+found").mkdir()
    with failing(denied, "listdir scandir", number=errno.EACCES):
        recover_by("restore", lab, None)
    assert restored_targets(lab) == [True]


def test_later_backup_with_a_damaged_config_withholds_the_access(lab):
    require_secret(lab)
    lab.back_up()
    later = Backup.load(lab.backups()[1])
    rewrite(later, files=later.manifest.files | {CONFIG: "junk"})
    recover_by("backup", lab, lab.backups()[0])
    assert not target_of(lab).enabled


@pytest.mark.slow(after=3)
@pytest.mark.parametrize(
    ("case", "road"),
    [
        ("renamed", "backup"),
        ("other destination", "restore"),
        ("denied destination", "restore backup"),
        *product(("renamed", "other destination"), ["restore backup"]),
        *product(("renamed and unread", "unread elsewhere"), ("backup", "restore backup")),
        ("denied destination", "backup"),
    ],
)
def test_stranger_is_denied_wherever_the_later_backup_is(lab, tmp_path, monkeypatch, case, road):
    other = lab.destination if case.startswith("renamed") else tmp_path / "other"
    run("schedule", "add", lab.config, "other", tmp_path / "other")
    lab.back_up()
    older = lab.backups()[-1]
    require_secret(lab)
    run("backup", lab.config, other)
    # Backups within one second get names that are ahead of the clock, so catch up with them.
    later = max(other.glob("2*")).rename(other / "2999-01-01T00-00-00Z")
    if case.startswith("renamed"):
        older = older.rename(older.with_name("before-chap"))
    if "unread" in case:
        break_manifests(monkeypatch, later)
    denial = failing(other, "listdir scandir", number=errno.EACCES)
    with denial if case == "denied destination" else nullcontext():
        config, _ = recover_by(road, lab, older)
    target = load_config(config).targets[TARGET]
    assert bool(target.chap) is target.enabled is ((case, road) == ("renamed", "backup"))


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("road", ["backup", "restore backup"])
def test_renamed_later_backup_disables_the_target(lab, road):
    older = lab.backups()[-1]
    require_secret(lab)
    lab.back_up()
    later = Backup.load(lab.backups()[-1])
    rewrite(later, time_s=later.manifest.time_s + 3600)  # its name was ahead of the clock
    later.path.rename(later.path.with_name("set-aside"))
    config, output = recover_by(road, lab, older)
    assert "set-aside" in output
    assert not load_config(config).targets[TARGET].enabled


def test_link_to_the_newest_backup_is_no_later_backup(lab):
    newest = Backup.load(lab.backups()[-1])
    rewrite(newest, time_s=newest.manifest.time_s + 30)
    (lab.destination / "latest").symlink_to(newest.path)
    config, _ = recover_by("restore backup", lab, newest.path)
    assert load_config(config).targets[TARGET].enabled


def test_newer_rules_in_another_destination_disable_a_backup_that_was_not_specified(lab, tmp_path):
    run("schedule", "add", lab.config, "other", tmp_path / "other")
    lab.back_up()
    change_target(lab, initiators=[NODE])
    run("backup", lab.config, tmp_path / "other")
    for source, is_enabled in (lab.destination, False), (lab.backups()[-1], True):
        lab.restored(source=source)
        assert restored_targets(lab) == [is_enabled]


def test_renamed_backup_gets_the_keys_of_the_newest_config(lab):
    store_key(lab, "b", 2)
    lab.back_up()
    recover_by("backup", lab, lab.backups()[0].rename(lab.destination / "monday"))
    assert lab.keys("b") == [2]


def test_earlier_backup_that_cannot_be_read_stops_no_recovery(lab, monkeypatch):
    lab.back_up("--full")
    break_manifests(monkeypatch, lab.backups()[0], errno.EHOSTDOWN)
    lab.lose("a", "b")
    lab.recover(folder=lab.backups()[1])
    assert lab.data() == lab.disks


def with_secret(lab, name):
    (lab.directory / "own").touch(0o600)
    (lab.directory / "own").write_text(SECRET)
    return {"name": name, "chap": {"user": "node", "secret_file": "own"}}


def restored_targets(lab):
    return [target.enabled for target in load_config(lab.into / "config.toml").targets.values()]


@pytest.mark.slow(after=4)
@pytest.mark.parametrize("later", ["CHAP", "no CHAP", "unread", "renamed", "own secret", "copy"])
def test_restored_target_is_disabled_if_it_may_have_had_chap_since(lab, monkeypatch, later):
    if later == "own secret":
        change_target(lab, initiators=[with_secret(lab, NODE)])
    elif later != "no CHAP":
        require_secret(lab)
    if later == "renamed":
        lab.config.write_text(lab.config.read_text().replace(TARGET, f"{TARGET}-new"))
    lab.back_up()
    if later == "unread":
        break_manifests(monkeypatch, lab.backups()[1])
    options = ["--as-copy"] if later == "copy" else []
    assert lab.restored(*options, source=lab.backups()[0]) == lab.disks
    assert restored_targets(lab) == [later == "no CHAP"]
    if later != "no CHAP":
        monkeypatch.chdir(lab.directory)  # a command without a config would change the lab
        before = lab.config.read_text(), secrets_of(lab)
        paste_commands(lab.output, "left disabled")
        (target,) = load_config(lab.into / "config.toml").targets.values()
        assert (target.enabled, len(target.chap)) == (True, 1)
        assert (lab.config.read_text(), secrets_of(lab)) == before


@pytest.mark.parametrize("protected", [NODE, f"{NODE}0"])
def test_restored_target_is_disabled_if_one_of_its_hosts_has_a_secret_since(lab, protected):
    first = with_secret(lab, f"{NODE}1")
    change_target(lab, initiators=[first, NODE])
    lab.back_up()
    rules = {NODE: NODE, protected: with_secret(lab, protected)}
    change_target(lab, initiators=[first, *rules.values()])
    lab.back_up()
    lab.restored(source=lab.backups()[1])
    assert restored_targets(lab) == [protected != NODE]


def test_recovery_names_each_target_and_disk_that_it_leaves_out(lab):
    run("target", "remove", lab.config, TARGET)
    (image := lab.directory / "late.img").write_bytes(b"late" * 2**18)
    lab.config.write_text(f'{lab.config.read_text()}\n[disks.late]\npath = "{image}"\n')
    lab.back_up()
    lab.lose("a", "b")
    for options in (["--dry-run"], []):
        output = lab.recover(*options, folder=lab.backups()[0])
        assert f"Target {TARGET} is left out" in output
        assert 'Disk "a" is on no target' in output
        assert 'Disk "late" is left out' in output
    assert "disks and targets" not in output
    run(*shlex.split(output.partition("`pyiscsi-target ")[2].partition("`")[0]))
    run("disk", "map", lab.config, "a")
    assert target_of(lab).luns == {0: "a"}


@pytest.mark.parametrize("is_backed_up", [True, False])
def test_deleted_disk_returns_to_a_later_snapshot_job_or_says_how(tmp_path, is_backed_up):
    lab = Lab(tmp_path, {name: {"path": f"{name}.vhdx"} for name in "ab"})
    for name in "ab":
        run("disk", "create", lab.directory / f"{name}.vhdx", "--size", "4MiB")
    lab.back_up()
    lab.config.write_text(lab.config.read_text() + '\n[snapshot_jobs.both]\ndisks = ["a", "b"]\n')
    if is_backed_up:
        lab.back_up()
    run("disk", "detach", "a", "--config", lab.config)
    (lab.directory / "a.vhdx").unlink()
    output = run("backups", "restore", lab.config, lab.backups()[0], "a", "--alone")
    _, advice, command = output.partition("To add it, run: pyiscsi-target ")
    assert bool(advice) is not is_backed_up
    if advice:
        run(*shlex.split(command.splitlines()[0]))
    assert load_config(lab.config).snapshot_jobs["both"].disks == ("b", "a")
