"""The config, the secrets and the state of a server, as another machine can use them.

All files are in the folder of the config, and all disks are raw images. Hosts notice no difference:
identities, reservations and block sizes stay.
"""

from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Any

import tomlkit

from ..config.create import numbers
from ..config.edit import set_portals
from ..config.load import read_content
from ..config.model import Config
from ..config.pipe import folder_of
from ..disks.images import DOCUMENT
from ..disks.records import DiskRecord
from ..state.store import Document
from ..storage.create import ImageFormat
from ..storage.schemes import is_volatile, without_filters
from .point_in_time import PointInTimeDisk

CONFIG, DISKS, SECRETS = "config.toml", "config.disks", "config.secrets"
STATE = "state"  # as without `state_dir`
_USUAL_BLOCK_BYTES = {"block_size": 512, "physical_block_size": 4096}  # of raw images

# Keys of the config that a raw image beside it does not need, or cannot have
_OF_OTHER_IMAGES = ("format", "size", "kind", "data_pool", "differencing_of", "space_limit")
_OF_OTHER_FOLDERS = ("ceph_conf", "ceph_user", "ceph_object", "parent_folders", "backup_folder")

_OF_OLD_FILES = ("image", "parent_folders", "served_bytes")  # in the entry of a disk
_OF_OLD_SERVER = ("hosts", "backups")  # documents about what it has seen there


def image_of(disk: str) -> str:
    """Where the image of a disk is, for the config."""
    return f"{DISKS}/{disk}.img"


def portable_config(
    path: Path, config: Config, disks: Iterable[PointInTimeDisk]
) -> tuple[str, dict[str, bytes]]:
    """The text of the config, and the secret files that it names then. Raises OSError.

    `config`: what the file at `path` says.
    """
    document = tomlkit.parse(read_content(path).decode("utf-8-sig").replace("\r\n", "\n"))
    server = document.get("server", {})
    if "state_dir" in server:
        server["state_dir"] = STATE
    remove(server, _OF_OTHER_FOLDERS)
    if config.gateways:  # they share disks in Ceph
        remove(document, ("gateways",))
        set_portals(document, [*map(str, config.server.portals)])
    tables = document.get("disks", {})
    for name in tables:
        if not is_volatile(old := tables[name]["path"]):
            tables[name]["path"] = f"{old.removesuffix(without_filters(old))}{image_of(name)}"
            remove(tables[name], _OF_OTHER_IMAGES)
    for disk in disks:
        for key, usual in _USUAL_BLOCK_BYTES.items():
            if (value := getattr(disk, key)) != tables[disk.name].get(key, usual):
                tables[disk.name][key] = value
    files: dict[Path, str] = {}
    for chap in _with_secrets(document):
        old = folder_of(path) / Path(chap["secret_file"]).expanduser()
        if old not in files:
            names = (f"{SECRETS}/{old.stem}{number}{old.suffix}" for number in numbers())
            files[old] = next(name for name in names if name not in files.values())
        chap["secret_file"] = files[old]
    return tomlkit.dumps(document), {name: file.read_bytes() for file, name in files.items()}


def remove(table: MutableMapping[str, Any], keys: Sequence[str]) -> None:
    """Remove the keys that a table of a config has."""
    for key in keys:
        table.pop(key, None)


def _with_secrets(value: object) -> Iterator[MutableMapping[str, Any]]:
    """All tables in the config that name a secret file."""
    if isinstance(value, MutableMapping):
        if "secret_file" in value:
            yield value
        value = [*value.values()]
    if isinstance(value, list):
        for one in value:
            yield from _with_secrets(one)


def portable_state(
    state: Mapping[str, Document], disks: Iterable[PointInTimeDisk]
) -> dict[str, Document]:
    """The documents, with the disks as raw images."""
    entries = dict(state.get(DOCUMENT, {}).get("disks", {}))
    for disk in disks:
        if disk.name in entries:
            kept = {key: one for key, one in entries[disk.name].items() if key not in _OF_OLD_FILES}
            entries[disk.name] = {**kept, **DiskRecord(ImageFormat.RAW, disk.size_bytes).entry}
    documents = {name: one for name, one in state.items() if name not in _OF_OLD_SERVER}
    return {**documents, DOCUMENT: {"disks": entries}}
