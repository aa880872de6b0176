"""`pyiscsi-target disk new-identity`: tell copied disks from their originals."""

import shlex
from pathlib import Path

import click

from ...admin.actions.configs import find_disk, no_such_disk
from ...config.load import load_config
from ...config.model import DiskConfig
from ...disks.identities import draw_again
from ...disks.reservations import KnownReservations, read_boot_id
from ...disks.state_router import state_to_change
from ...scsi.identifiers import Identity
from ...state.store import StateError, is_in_use
from ..config_file import config_option
from ..output import say

_NOTICE = (
    "Hosts take these for new disks, so hosts that are still logged in must log out first.",
    "Linux: names in /dev/disk/by-id and /dev/mapper change. ESXi: datastores need a resignature.",
    "Windows: the disks are offline at first, and a cluster needs them added again.",
)


@click.command(short_help="Give copied disks identities of their own.")
@click.argument("disks", nargs=-1, metavar="[DISK]...")
@click.option("--all", "all_disks", is_flag=True, help="All disks of the config.")
@config_option("The config with the disks. Its server must not be running.", required=True)
def new_identity(disks: tuple[str, ...], all_disks: bool, config: Path) -> None:
    """Draw a new serial number and new unique names for every DISK of a config.

    Use this if you copied a folder with its `state_dir`, or cloned the machine: hosts take two
    disks with one identity for one disk. Do it for the copy, not for the original: hosts take
    these disks for new ones. First log out the hosts and stop the server.

    The data does not change, and reservations stay.
    """
    loaded = load_config(config)
    if all_disks == bool(disks):
        raise click.UsageError("name the disks, or use --all")
    names = [find_disk(loaded, disk) or disk for disk in disks] or list(loaded.disks)
    for name in names:
        if name not in loaded.disks:
            raise no_such_disk(loaded, config, name)
    directory = loaded.server.state_dir
    if is_in_use(directory):
        raise StateError(
            f"{directory}: a server uses it, and hosts may use its disks: log out there, stop the"
            " server, and run this again"
        )
    chosen = {name: loaded.disks[name] for name in names}
    changed: dict[str, tuple[Identity, Identity]] = {}
    reserved: list[str] = []
    if directory.is_dir():
        with state_to_change(loaded, directory) as state:
            state.place_disks(loaded)
            changed = draw_again(chosen, state)
            known = KnownReservations(state, read_boot_id())
            reserved = [name for name in changed if known.load(name).registrations]
    for name, disk in chosen.items():
        if name not in changed:
            say(f"{name}: gets its first identity when it is served")
            continue
        before, after = changed[name]
        say(f"{name}: {before.logical_unit_name} is now {after.logical_unit_name}")
        _warn_of_kept(name, disk)
        if name in reserved:
            command = shlex.join(["pyiscsi-target", "reservations", str(config)])
            say(f"{name}: keeps its reservations; to see them, run: {command}", err=True)
    if changed:
        for line in _NOTICE:
            say(line)


def _warn_of_kept(name: str, disk: DiskConfig) -> None:
    for key in ("naa", "serial"):
        if getattr(disk, key) is not None:
            say(f"{name}: keeps its {key} of the config; a copy needs another one", err=True)
