"""Adapts the config and the state of a backup to the machine on which it is restored."""

import logging
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...config.editing.edit import set_enabled, set_portals, set_web
from ...config.editing.toml_layout import dump_toml, parse_toml
from ...config.load import load_config
from ...config.messages import spell
from ...config.model import Config, DiskConfig, ServerConfig
from ...config.own_addresses import has_address
from ...config.tables.fields import Trait, keys_with
from ...config.values import Endpoint
from ...disks.hosts import record as host_record
from ...disks.identity.document import DOCUMENT, records_in, seeds_in
from ...disks.identity.records import DiskRecord
from ...state.state_file import decode, encode
from ...storage.formats import ImageFormat
from ...util.files import exists, remove, remove_tree
from ..destination import Backup
from ..manifest import CONFIG, STATE, read_small, write_private
from ..portable import LOCAL_DOCUMENTS, persistent_disks, remove_keys, set_image, with_new_images
from ..verification import Inform, changed_files

_COPY_PORT = 3261
_NAMING_AUTHORITY = "iqn.2026-11.org.pyiscsi-target"


def write_config(
    backup: Backup,
    new: Path,
    formats: Mapping[str, ImageFormat],
    disabled: Collection[str],
    inform: Inform,
    *,
    as_copy: bool,
    portals: Sequence[str],
) -> None:
    """Write the config, the secrets and the state of a backup into the directory `new`.

    `formats` has the image format of each disk in the backup, and `disabled` the targets to
    disable. See `RestoreOptions` for the rest.
    """
    manifest = backup.manifest
    assert manifest is not None
    for name in manifest.files:
        write_private(new / name, manifest.content_of(name))
    for name in manifest.file_digests:
        # A missing file is skipped here, because it has already been reported as changed.
        with suppress(FileNotFoundError):
            write_private(new / name, read_small(backup.path / name))
    if manifest.files:
        for name in changed_files(backup):
            text = f"{backup.path / name}: has changed; the original was used instead"
            inform(logging.WARNING, text)
    for name in LOCAL_DOCUMENTS:
        remove(new / STATE / f"{name}.json", missing_ok=True)
    records = _adapt_config(new / CONFIG, backup, formats, disabled, inform, as_copy, portals)
    identities = new / STATE / f"{DOCUMENT}.json"
    if as_copy:
        remove_tree(new / STATE)  # so that the server generates new identities
    elif exists(identities):
        document = decode(
            identities.read_bytes(), str(backup.path / STATE / identities.name)
        ).document
        write_private(identities, encode(1, with_new_images(document, records)))
        hosts = host_record.recovery_document(seeds_in(records_in(document)).values())
        write_private(new / STATE / f"{host_record.DOCUMENT}.json", encode(1, hosts))


def _adapt_config(
    file: Path,
    backup: Backup,
    formats: Mapping[str, ImageFormat],
    disabled: Collection[str],
    inform: Inform,
    as_copy: bool,
    portals: Sequence[str],
) -> dict[str, DiskRecord]:
    """Adapt the config to this machine and to the options. Returns the new record of each disk."""
    config = load_config(file)
    text = config.source.text
    if as_copy:
        for name in config.targets:
            quoted = rf"([\"']){re.escape(name)}\1"
            text = re.sub(quoted, f'"{name_of_copy(name)}"', text, flags=re.IGNORECASE)
    document = parse_toml(text)
    for name in disabled:
        set_enabled(document, name_of_copy(name) if as_copy else name, False)
    tables, records = document.get("disks", {}), {}
    for name in persistent_disks(text):
        records[name] = DiskRecord(ImageFormat.RAW)
        if (image := backup.images.get(name)) is not None:
            image_format, entry = formats[name], image.entry
            set_image(tables[name], name, image_format)
            if image_format is ImageFormat.RAW:
                records[name] = DiskRecord(image_format, entry.size_bytes)
            else:
                records[name] = DiskRecord(image_format)
                if entry.physical_block_size is not None:
                    tables[name]["physical_block_size"] = entry.physical_block_size
            if entry.fixed and not entry.thin:
                tables[name]["thin"] = False
    if left_out := _restore_omitted(tables, backup, formats):
        inform(logging.WARNING, f"These settings are left out: {', '.join(left_out)}")
    if as_copy:
        set_web(document, "off")  # the original server still uses the web UI's port
        remove_keys(document["server"], keys_with(Trait.UNIQUE, ServerConfig))
        remove_keys(document, keys_with(Trait.UNIQUE, Config))
        for table in tables.values():
            remove_keys(table, keys_with(Trait.UNIQUE, DiskConfig))
    if portals := portals or _default_portals(config, inform, as_copy=as_copy):
        set_portals(document, portals)
        remove_keys(document["server"], ("advertise",))
    write_private(file, dump_toml(document).encode())
    return records


def _restore_omitted(
    tables: Mapping[str, Any], backup: Backup, formats: Mapping[str, ImageFormat]
) -> list[str]:
    """Add the config keys that only the manifest has to those disks whose new images support them.

    Returns the names of the keys that are left out.
    """
    assert backup.manifest is not None
    not_raw = [name for name in tables if formats.get(name) not in (None, ImageFormat.RAW)]
    keys = keys_with(Trait.NOT_FOR_RAW, DiskConfig)
    wanted = {("disks", name, key) for name in not_raw for key in keys}
    left_out = []
    for omitted in backup.manifest.omitted:
        if omitted.path in wanted and isinstance(omitted.value, int | str):
            _, disk, key = omitted.path
            tables[disk][key] = omitted.value
        else:
            left_out.append(spell(omitted.path))
    return left_out


def _default_portals(config: Config, inform: Inform, *, as_copy: bool) -> list[str]:
    """Return the portals to use without --portal, or an empty list to keep those of the config."""
    old = config.server.portals
    hosts = dict.fromkeys(portal.host for portal in old if has_address(portal.host))
    # A copied server listens on the original's addresses with a different port, so that it is not
    # reachable from more networks than the original.
    if as_copy:
        port = _COPY_PORT
        while any(portal.port == port for portal in old):
            port += 1
        if not hosts:
            text = "the copy listens on 127.0.0.1 only; use --portal for another address"
            inform(logging.WARNING, f"This machine has none of the old addresses, so {text}")
        return [str(Endpoint(host, port)) for host in hosts or ["127.0.0.1"]]
    if hosts:
        for address in config.server.advertise:
            if not has_address(address.host):
                text = (
                    f"advertise lists {address}; change it if hosts cannot reach the server there"
                )
                inform(logging.WARNING, f"{CONFIG}: {text}")
        return []
    known = ", ".join(map(str, old))
    text = f"This machine has none of the old addresses ({known}), so the server listens on all"
    inform(logging.WARNING, text)
    return [f"0.0.0.0:{old[0].port}", f"[::]:{old[0].port}"]


def name_of_copy(target: str) -> str:
    """Return the target name for a copied server, so that hosts do not take it for the original."""
    return f"{target if target.startswith('iqn.') else f'{_NAMING_AUTHORITY}:{target}'}-copy"
