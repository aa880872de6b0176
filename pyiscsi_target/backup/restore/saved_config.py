"""Reads the parts of a backup's config that may be added to an existing server's config.

Anyone who can write to the backup drive can edit a backup, so its config is not trusted. Only the
keys whose fields permit it are taken (see `config.tables.fields.Reach`). All others are left out,
including those of a later release.
"""

import logging
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_origin

import tomlkit
from pydantic import BaseModel, Field, ValidationError

from ...config.load import ConfigError, config_from_text
from ...config.messages import KeyPath
from ...config.model import Config, DiskConfig, TargetConfig
from ...config.tables.fields import Reach, Trait, keys_reaching, keys_with
from ...disks.identity.document import DOCUMENT, records_in
from ...state.state_file import Document, decode
from ...storage.formats import ImageFormat
from ...storage.schemes import NO_DISC, is_volatile
from ...util.errors import ExpectedError
from ...util.files import suppress_damage
from ..destination import Backup, backups_in
from ..manifest import CONFIG, DISKS, STATE, read_small
from ..portable import set_image
from ..reading import file_digest
from ..retention import last_copies_of_secrets
from ..verification import Inform, changed_files

Table = dict[str, Any]

_ANY_NAME = "*"


def _permitted_keys(hint: Any) -> Table | None:
    """Return a config type's restorable keys, nested by table. None permits the whole value."""
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        keys = keys_reaching(Reach.RESTORED, hint)
        fields = {field.alias or name: field for name, field in hint.model_fields.items()}
        return {key: _permitted_keys(fields[key].annotation) for key in keys}
    for part in get_args(hint):
        if (inner := _permitted_keys(part)) is not None:
            return {_ANY_NAME: inner} if get_origin(hint) is dict else inner
    return None


class _Identity(BaseModel):
    """The keys of an entry in the identities document by which initiators recognize a disk."""

    seed: str = Field(pattern=r"^[0-9a-f]{16}$")
    vendor: str = Field(pattern=r"^[ -~]{1,8}$")
    product: str = Field(pattern=r"^[ -~]{1,16}$")
    serial: str = Field(pattern=r"^[ -~]{1,64}$")
    write_cache_off: str = Field(default="", max_length=1 << 16)


@dataclass(frozen=True, slots=True)
class SavedConfig:
    """The parts of a backup's config that may be restored.

    Each `secret_file` in `tables` is the name of a file in the backup.
    """

    backup: Backup
    tables: Table
    config: Config  # the same tables, validated. Its paths and secrets are placeholders.
    left_out: Mapping[KeyPath, object]  # the keys that may not be restored, with their values
    identities: Mapping[str, dict[str, str]]  # by disk, if they are known
    doubt: str | None = None  # why its access rules may be outdated (see `newest_access`)

    @classmethod
    def of(cls, backup: Backup) -> SavedConfig:
        """Read the config of a backup. Blocking. Raises ExpectedError."""
        file, left_out = backup.path / CONFIG, dict[KeyPath, object]()
        try:
            saved = tomllib.loads(small_file(backup, CONFIG).decode())
            _add_omitted(saved, backup)
            tables: Table = {"server": {}, "disks": {}, "targets": {}}
            tables |= _permitted(saved, _permitted_keys(Config), (), left_out)
            not_for_raw = set(keys_with(Trait.NOT_FOR_RAW, DiskConfig))
            for name, table in tables["disks"].items():
                table["path"] = NO_DISC if table.get("cdrom") else f"{DISKS}/{name}.img"
                if is_volatile(saved["disks"][name]["path"]):
                    table |= {"path": "ram:", "size": left_out.pop(("disks", name, "size"))}
                if left_out["disks", name, "path"] == table["path"]:
                    del left_out["disks", name, "path"]
                if not_for_raw & table.keys() and table["path"].startswith(DISKS):
                    set_image(table, name, ImageFormat.VHDX)
                # `server.moves` is not restored, so keep the `write_cache` default that it implied.
                if left_out.get(("server", "moves")):
                    table.setdefault("write_cache", False)
            config, identities = config_from_text(file, tomlkit.dumps(tables)), {}
            for name, entry in records_in(state_document(backup, DOCUMENT)).items():
                with suppress(ValidationError):
                    identities[name] = _Identity(**entry.identity_keys).model_dump(
                        exclude_unset=True
                    )
        # Drop the error's line numbers, which refer to the filtered config and not to the file.
        except ConfigError as error:
            problems = "; ".join(f"{problem.key}: {problem.message}" for problem in error.problems)
            raise ExpectedError(f"{file}: {problems}") from error
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            raise ExpectedError(f"{file}: is not a valid config") from None
        for name in backup.images.keys() - config.disks.keys():
            raise ExpectedError(f'{file}: has no disk "{name}"')
        return cls(backup, tables, config, left_out, identities)

    def names_in(self, later: SavedConfig) -> dict[str, str]:
        """Map each disk to its name in a `later` config, unless that no longer has the disk."""
        by_seed = {later.backup.seeds.get(name, name): name for name in later.config.disks}
        seeds = {name: self.backup.seeds.get(name, name) for name in self.config.disks}
        return {name: by_seed[seed] for name, seed in seeds.items() if seed in by_seed}

    def targets_in(self, later: SavedConfig, name: str) -> list[TargetConfig]:
        """Return the target with this name in a `later` config, or else those with its disks."""
        targets = later.config.targets
        if name in targets:
            return [targets[name]]
        disks = {*map(self.names_in(later).get, self.config.targets[name].disks)}
        return [target for target in targets.values() if not disks.isdisjoint(target.disks)]

    def access(self) -> tuple[object, ...]:
        """Return the targets, the discovery rules and the secrets, for a comparison."""
        manifest = self.backup.manifest
        assert manifest is not None
        secrets = {name: manifest.files.get(name) for name in manifest.secrets}
        targets = self._by_seed(self.tables["targets"])
        return targets, self.tables["server"].get("discovery"), secrets

    def _by_seed(self, value: Any, key: str = "") -> object:
        """Return a part of the tables with seeds in its LUN maps, so that a rename is no change."""
        if key == "luns":
            return {lun: self.backup.seeds.get(disk, disk) for lun, disk in value.items()}
        if isinstance(value, dict):
            return {name: self._by_seed(member, name) for name, member in value.items()}
        return [*map(self._by_seed, value)] if isinstance(value, list) else value


def _add_omitted(saved: Table, backup: Backup) -> None:
    """Put the keys that only the manifest has back into the tables of a backup's config."""
    assert backup.manifest is not None
    for omitted in backup.manifest.omitted:
        *names, key = omitted.path
        table = saved
        for name in names:
            table = table.setdefault(name, {})
        table[key] = omitted.value


def newest_config(backups: Sequence[Backup], inform: Inform) -> SavedConfig:
    """Return the first intact config of these backups. Blocking. Raises ExpectedError."""
    for backup in backups[:-1]:
        assert backup.manifest is not None
        try:
            if backup.manifest.files or not [*changed_files(backup)]:
                return SavedConfig.of(backup)
            why = f"{backup.path}: its config, state or secrets have changed"
        except ExpectedError as error:
            why = str(error)
        inform(logging.WARNING, f"{why}; an older config is used")
    return SavedConfig.of(backups[-1])


def small_file(backup: Backup, name: str) -> bytes:
    """Return a file that the manifest of a backup lists. Raises ExpectedError."""
    manifest = backup.manifest
    assert manifest is not None
    if name in manifest.files:
        return manifest.content_of(name)
    if name in manifest.file_digests:
        with suppress_damage(OSError):
            if (
                file_digest(content := read_small(backup.path / name))
                == manifest.file_digests[name]
            ):
                return content
    raise ExpectedError(f"{backup.path}: needs {name!r}, but contains no intact copy of that file")


def describe_missing_secret(backup: Backup, name: str, file: Path) -> str:
    """Explain that a backup lacks a secret, which the restored config expects in `file`.

    An earlier copy is not restored automatically, because the secret may have been revoked.
    """
    assert backup.manifest is not None
    text = f"{backup.path} lacks a secret, so whatever needs it stays off until you create {file}."
    with suppress(ExpectedError):
        others = backups_in(backup.path.parent)
        for copy in last_copies_of_secrets(others, {name: backup.manifest.secrets[name]}):
            text += f" Another backup has a copy: {copy}"
    return text


def state_document(backup: Backup, name: str) -> Document | None:
    """Return a state document from a backup, or None if it is not there. Raises ExpectedError."""
    manifest, file = backup.manifest, f"{STATE}/{name}.json"
    if manifest is None or (file not in manifest.files and file not in manifest.file_digests):
        return None
    return decode(small_file(backup, file), str(backup.path / file)).document


def _permitted(value: Any, keys: Table | None, at: KeyPath, left_out: dict[KeyPath, object]) -> Any:
    if keys is None or not isinstance(value, dict | list):
        return value
    if isinstance(value, list):
        return [
            _permitted(element, keys, (*at, index), left_out) for index, element in enumerate(value)
        ]
    kept = {}
    for key, setting in value.items():
        if key in keys or _ANY_NAME in keys:
            kept[key] = _permitted(
                setting, keys.get(key, keys.get(_ANY_NAME)), (*at, key), left_out
            )
        else:
            left_out[*at, key] = setting
    return kept
