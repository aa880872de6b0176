"""Record a directory as a release's server leaves it, and what hosts see of its disks.

    python -m tests.releases.served SOURCE tests/releases/VERSION

`SOURCE` is a checkout of the release, which serves disks of every kind to two nodes that write,
register and reserve. The directory is then saved as `served.tar.xz`, a backup of it as
`backup.tar.xz`, and what a host sees at the end as `seen.json`.
"""

import asyncio
import hashlib
import json
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from tests.support.servers.server import TARGET, portals_of, toml_document
from tests.support.system.process import child, run_tool

MIB = 1 << 20
NODES = "iqn.2026-11.example.test:a", "iqn.2026-11.example.test:b"
SECRET = "lab only secret"
# Several storage formats, and each config key that affects what hosts see.
DISKS: dict[str, dict[str, Any]] = {
    "vhdx": {"path": "disks/dynamic.vhdx", "size": 64 * MIB},
    "large-sectors": {"path": "disks/sectors.vhdx", "size": 64 * MIB, "block_size": 4096},
    "vhd": {"path": "disks/dynamic.vhd", "size": 64 * MIB},
    "fixed": {"path": "disks/fixed.vhd", "size": 3 * MIB, "kind": "fixed"},
    "raw": {"path": "disks/raw.img", "size": 3 * MIB, "serial": "LAB0001", "vendor": "LAB"},
    "child": {"path": "disks/child.vhdx", "differencing_of": "disks/golden.vhdx"},
    "read-only": {"path": "disks/golden.vhdx", "read_only": True},
}
PORTALS = ["127.0.0.1:0", "127.0.0.1:0"]


def record(source, release, *, with_backup=False):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        config = write_config(folder)
        env = {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}  # not the current directory
        program = [sys.executable, "-m", "pyiscsi_target"]
        golden = folder / "disks/golden.vhdx"
        run_tool([*program, "disk", "create", golden, "--size", "64MiB"], env=env)
        with child([*program, "serve", config], cwd=folder, env=env) as server:
            server.wait_for_line(r"event=ready\b")
            portals = portals_of(server)
            asyncio.run(use(portals))
            disk = ["vhdx", "--config", config]
            run_tool([*program, "disk", "snapshot", "before", *disk], env=env)
            seen = asyncio.run(look(portals))
            if with_backup:
                with tempfile.TemporaryDirectory() as backups:
                    run_tool([*program, "backup", config, Path(backups, "backups")], env=env)
                    _pack(Path(backups, "backups"), release / "backup.tar.xz")
            assert server.stop() == 0
        (folder / "state/spare-space").unlink(missing_ok=True)  # random, and created again
        _pack(folder, release / "served.tar.xz")
    disks = (f"{json.dumps(name)}: {json.dumps(found)}" for name, found in seen.items())
    (release / "seen.json").write_text("{\n" + ",\n".join(disks) + "\n}\n", encoding="utf-8")


def write_config(folder):
    (folder / "disks").mkdir()
    (folder / "secret").write_text(SECRET)
    (folder / "secret").chmod(0o600)
    chap = {"user": "lab", "secret_file": "secret"}
    target = {"luns": dict(enumerate(DISKS)), "initiators": ["*"], "chap": chap}
    tables = {
        "server": {"portals": PORTALS, "state_dir": "state"},
        **{f"disks.{name}": disk for name, disk in DISKS.items()},
        f'targets."{TARGET}"': target,
    }
    config = folder / "config.toml"
    config.write_text(toml_document(tables))
    return config


def _pack(folder, file):
    with tarfile.open(file, "w:xz", preset=1) as archive:
        archive.add(folder, ".", filter=_plain)


def _plain(entry):
    """Keep files and directories, except the web UI's tokens."""
    if entry.name.endswith("token"):
        return None
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry if entry.isfile() or entry.isdir() else None


def _session(portal, initiator):
    from pyiscsi_target.client import Credentials, Initiator, Portal, Session

    host, _, port = portal.rpartition(":")
    name = Initiator(initiator, credentials=Credentials("lab", SECRET.encode()))
    return Session.connect(Portal(host, int(port)), TARGET, name)


async def use(portals):
    """Write, register and reserve from two nodes, each through its own portal."""
    from pyiscsi_target.client import Reservations, ReservationType

    kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
    async with _session(portals[0], NODES[0]) as a, _session(portals[1], NODES[1]) as b:
        for lun, name in enumerate(DISKS):
            for node in (a, b):
                await node.ready(lun)
            if name == "read-only":
                continue
            block = (await a.capacity(lun)).block_size
            text = f"written to {name} ".encode()
            for lba in (0, 16, 2 * MIB // block):
                await a.write(lun, lba, (text * block)[:block])
            await a.flush(lun)
            await Reservations(a, lun).register(0xA0 + lun, aptpl=True)
            await Reservations(b, lun).register(0xB0 + lun, aptpl=True)
            await Reservations(b, lun).reserve(0xB0 + lun, kind)


async def look(portals):
    """Return what a new host sees of each disk."""
    from pyiscsi_target.client import Reservations

    seen: dict[str, Any] = {}
    async with _session(portals[0], "iqn.2026-11.example.test:new") as session:
        for lun, name in enumerate(DISKS):
            await session.ready(lun)
            capacity = await session.capacity(lun)
            data = await session.read(lun, 0, 3 * MIB // capacity.block_size)
            reservation = await Reservations(session, lun).read_reservation()
            _, registrations = await Reservations(session, lun).read_full_status()
            seen[name] = {
                "serial": (await session.vital_product_data(lun, 0x80)).hex(),
                "designators": _designators(await session.vital_product_data(lun, 0x83)),
                "vendor": (await session.inquiry(lun))[8:32].decode(),
                "block_size": capacity.block_size,
                "size": capacity.block_size * capacity.block_count,
                "data": hashlib.sha256(data).hexdigest(),
                "reservation": reservation and [reservation.key, reservation.type],
                "registrations": sorted(
                    [it.key, it.relative_target_port, it.is_holder, it.transport_id.hex()]
                    for it in registrations
                ),
            }
    return seen


def _designators(page):
    """Return the designators of the device identification page (SPC-5 clause 7.7.6)."""
    found, rest = [], page[4:]
    while rest:
        length = 4 + rest[3]
        found.append(rest[:length].hex())
        rest = rest[length:]
    return found


if __name__ == "__main__":
    checkout = Path(sys.argv[1]).resolve()
    sys.path.insert(0, str(checkout))
    record(checkout, Path(sys.argv[2]), with_backup=True)
