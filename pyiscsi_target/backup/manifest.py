"""The manifest of a backup, and the record of its last verification.

The manifest is stored twice, with a checksum, and contains the config, the secrets and the state,
so no single damaged file makes a backup unusable. The plain copies of those files are for people.
"""

import json
import os
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, ValidationError

from ..storage.file.errors import mapped_errors
from ..storage.formats import format_of
from ..util.durability import replacing, synced_file
from ..util.errors import ExpectedError
from ..util.files import keeping_drive_errors, suppress_damage
from ..util.os_errors import reason
from ..util.permissions import open_for_owner
from ..util.regular_file import open_regular

MANIFESTS = ("backup.json", "backup.json.1")
VERIFICATION = "verified.json"
CONFIG, DISKS, SECRETS, STATE = "config.toml", "config.disks", "config.secrets", "state"

FORMAT = 3  # increase it if older versions would misread a backup
# The version number of the first manifest format. It is not 1, because manifests then shared their
# version number with the state files.
_WHOLE_FILE_DIGESTS = 2
MAX_MANIFEST_BYTES = 64 << 20
MAX_RANGES = 1000  # the most byte ranges that are listed for one disk

_SMALL_FILE = re.compile(rf"{CONFIG}|({SECRETS}|{STATE})/(?!\.\.?$)[^/\\\0]+")

BackupFormat = Literal["raw", "vhdx"]
DiskName = Annotated[str, Field(pattern=r"^[^/\\:\x00]+$")]
Ranges = list[tuple[int, int]]  # (start, end) in bytes, ascending


class ManifestError(ExpectedError):
    """A backup's manifest is missing, damaged, or from a newer version."""


class Origin(BaseModel):
    """The image file that a disk was served from. Earlier releases recorded none of this."""

    file_marks: list[str] = []  # the file marks of the image, and then of its snapshots
    modified_ns: int | None = None
    disk_id: str | None = None  # the virtual disk ID of a VHDX


class DiskEntry(BaseModel):
    """One disk in a backup."""

    size_bytes: int = Field(gt=0, lt=1 << 63)
    was: str  # the disk's path in the config, at the time of the backup
    origin: Origin = Origin()
    format: BackupFormat = "raw"
    original_format: Literal["raw", "vhd", "vhdx"] = "raw"
    block_size: Literal[512, 4096] | None = None  # None in the first manifest format
    physical_block_size: int | None = None
    fixed: bool = False  # all of its space was allocated
    thin: bool = True  # hosts could unmap its blocks
    # The ID of the full backup that the image builds on. A family's images may share data.
    family: str = ""
    records: int = 0  # the number of records in its checksum file
    written_bytes: int = 0
    unreadable: Ranges = []  # what the disk itself failed to read; stored as zeroes
    # When the disk was last read completely, for this backup or for one that it builds on.
    read_s: float = 0
    # When the data that the image shares with earlier ones was last verified, or written in full.
    verified_s: float = 0
    # The ranges that differed from the base image although no write had been tracked there.
    untracked: Ranges = []
    # Only in the first manifest format: a digest of the whole image, instead of a checksum file.
    whole_digest: str | None = None


class OmittedKey(BaseModel):
    """A config key that is stored in the manifest, because the backup's config cannot have it.

    Earlier releases did not record such keys.
    """

    path: tuple[str, ...] = Field(min_length=1)  # the enclosing tables, and then the key's name
    value: Any


class Writer(BaseModel):
    """The server that has made a backup. Earlier releases recorded none of this."""

    state: str | None = None  # the `lasting_mark` of its state directory
    # Whether the server has stored the backup's ID. None if its release stored no IDs.
    has_recorded_id: bool | None = None


class Manifest(BaseModel):
    """What a backup contains."""

    id: str = ""
    destination: str = ""  # identifies the destination for change tracking
    format: BackupFormat = "raw"
    time_s: float = Field(ge=0, lt=1e11)
    host: str
    writer: Writer | None = None
    config: str
    version: str = ""
    disks: dict[DiskName, DiskEntry]
    missing: dict[str, str] = {}  # disks that could not be backed up, with the reasons
    excluded: list[str] = []  # disks that were not selected
    jobs: dict[str, dict[str, Any]] = {}  # the settings of the server's jobs; see `portable_jobs`
    omitted: list[OmittedKey] = []
    files: dict[str, str] = {}  # the config, secrets and state files by name, in base64
    secrets: dict[str, str] = {}  # the original path of each secret file, even if `files` lacks it
    file_digests: dict[str, str] = {}  # only in the first format, which has no `files`

    @property
    def missing_secrets(self) -> dict[str, str]:
        """The entries of `secrets` whose files could not be read."""
        return {name: path for name, path in self.secrets.items() if name not in self.files}

    def name_of_secret(self, name: str, path: str) -> str | None:
        """Return the name under which this backup stores a secret, or None if it lacks the secret.

        `name` and `path` are the secret's name and original path in another backup.
        """
        if self.secrets:
            names = [own for own, original in self.secrets.items() if original == path]
        else:  # earlier releases did not record the paths
            names = [name]
        return next((own for own in names if own in {*self.files, *self.file_digests}), None)

    def content_of(self, name: str) -> bytes:
        """Return the content of a config, secret or state file that the manifest embeds."""
        return b64decode(self.files[name])


class Check(BaseModel):
    """The result of verifying one disk."""

    time_s: float = Field(ge=0, lt=1e11)
    mtime_ns: int | None = None  # the image's modification time when it was verified
    damaged: Ranges = []
    problem: str | None = None  # describes damage that is not limited to byte ranges

    @property
    def is_damaged(self) -> bool:
        return bool(self.damaged or self.problem)


class Verification(BaseModel):
    """The latest verification results for the disks of one backup."""

    disks: dict[str, Check] = {}
    merged_ns: dict[str, int] = {}  # by disk: the image's modification time after a merge
    # Which new verification results this process saves in the backup. This field is not stored.
    stores: Literal["all", "damage", "nothing"] = Field(default="all", exclude=True)


def add_range(ranges: Ranges, start: int, end: int) -> None:
    """Append a range to a list, or extend its last range if the list has `MAX_RANGES`."""
    if ranges and (ranges[-1][1] == start or len(ranges) == MAX_RANGES):
        start = ranges.pop()[0]
    ranges.append((start, end))


def embedded(files: Mapping[str, bytes]) -> dict[str, str]:
    """Encode the content of files in base64, for `Manifest.files`."""
    return {name: b64encode(content).decode() for name, content in files.items()}


def write_manifest(directory: Path, manifest: Manifest) -> None:
    """Write both copies of a backup's manifest. Raises OSError and ManifestError."""
    envelope = {"format": FORMAT, "content": manifest.model_dump(mode="json")}
    text = json.dumps({**envelope, "sha256": _digest(envelope)}, indent=1, sort_keys=True)
    if len(text) >= MAX_MANIFEST_BYTES:
        raise ManifestError(
            f"{directory.parent}: the config and the state are too large to back up"
        )
    for name in MANIFESTS:
        write_private(directory / name, f"{text}\n".encode())


def read_manifest(path: Path) -> Manifest:
    """Read one copy of a manifest. Raises ManifestError."""
    try:
        envelope = json.loads(read_small(path))
        if not isinstance(envelope, dict) or envelope.pop("sha256", None) != _digest(envelope):
            raise ManifestError(f"{path}: is damaged: its checksum does not match")
        version, content = envelope["format"], envelope["content"]
        if version not in (FORMAT, _WHOLE_FILE_DIGESTS):
            raise ManifestError(f"{path}: was written by a newer version of pyiscsi-target")
        manifest = Manifest.model_validate(content if version == FORMAT else _upgraded(content))
        for name in manifest.files:
            manifest.content_of(name)
    except OSError as error:
        raise ManifestError(f"{path}: {reason(error)}") from error
    except ValidationError as error:
        key = ".".join(map(str, error.errors()[0]["loc"]))[:100]
        raise ManifestError(
            f'{path}: is not a valid manifest: "{key}" is missing or wrong'
        ) from None
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        raise ManifestError(f"{path}: is damaged or is not a manifest") from None
    names = {*manifest.files, *manifest.file_digests}
    if CONFIG not in names or not all(map(_SMALL_FILE.fullmatch, names)):
        raise ManifestError(f"{path}: is not a valid manifest: its list of files is wrong")
    return manifest


def _upgraded(old: dict[str, Any]) -> dict[str, Any]:
    """Convert a manifest of the first format."""
    digests = dict(old["files"].items())
    disks = {
        name: {
            "size_bytes": disk["size_bytes"],
            "was": disk["was"],
            "written_bytes": disk["size_bytes"],  # an upper bound; the amount was not recorded
            "original_format": format_of(Path(disk["was"])).name.lower(),
            "whole_digest": str(digests.pop(disk["image"])),
        }
        for name, disk in old["disks"].items()
    }
    time_s = datetime.fromisoformat(old["time"]).timestamp()
    return {**old, "time_s": time_s, "disks": disks, "files": {}, "file_digests": digests}


def _digest(envelope: object) -> str:
    return sha256(json.dumps(envelope, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def read_verification(backup: Path) -> Verification:
    """Return a backup's recorded verification results, if any are intact. Raises StorageError."""
    with mapped_errors(backup / VERIFICATION), suppress_damage(OSError, ValueError):
        return Verification.model_validate_json(read_small(backup / VERIFICATION))
    return Verification()


def write_verification(backup: Path, verification: Verification) -> None:
    """Replace a backup's verification results atomically and durably. Raises OSError."""
    temporary = backup / f"{VERIFICATION}.{os.getpid()}"
    with replacing(backup / VERIFICATION, temporary, open_for_owner) as file:
        file.write(verification.model_dump_json(indent=1).encode())


@keeping_drive_errors()
def read_small(path: Path) -> bytes:
    """Read a regular file of limited size. Raises OSError."""
    with open_regular(path) as file:
        if os.fstat(file.fileno()).st_size > MAX_MANIFEST_BYTES:
            raise OSError(f"is larger than {MAX_MANIFEST_BYTES >> 20} MiB")
        return file.read()


def private(path: str, flags: int) -> int:
    """Open a file that no other user can read. For the `opener` argument of `open`."""
    return os.open(path, flags, 0o600)


def write_private(path: Path, content: bytes) -> None:
    """Write a file durably, for the owner of its directory only. Raises OSError."""
    with synced_file(path, "wb", open_for_owner) as file:
        file.write(content)
