"""The identities document: one `IdentityRecord` for each disk that a state directory has known.

Every release reads and writes this document, so the stored form never changes: a key that was not
stored stays absent, and keys that this version does not know are kept. Where an absent key and a
null value mean different things, a property gives the difference a name.

A record also serves as a set of changes: `record | IdentityRecord(size_bytes=512)`.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, ValidationError

from ...state.store import DamagedState, Document, StateError, StateReader, StateStore
from ...storage.devices.identity import DeviceIdentity

DOCUMENT = "identities"


class _Stored(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True, defer_build=True)

    def stored(self) -> dict[str, Any]:
        """Return the stored form, which has only the keys that were loaded or set."""
        return self.model_dump(exclude_unset=True)

    def __or__(self, changes: Self) -> Self:
        return self.model_validate(self.stored() | changes.stored())

    def without(self, *keys: str) -> Self:
        """Return a copy in which these keys are absent."""
        return self.model_validate({k: v for k, v in self.stored().items() if k not in keys})


class ImageRecord(_Stored):
    """The image from which a disk was last served. See `images`."""

    path: str | None = None  # absolute
    relative: str | None = None  # the path relative to the state directory
    file: str | None = None  # the image's file mark
    state: str | None = None  # the state directory's file mark
    device: str | None = None  # the primary identifier of a block device
    device_serials: list[str] = []
    now: str | None = None  # the disk that has the image now: another one, or this one renamed

    @property
    def is_block_device(self) -> bool:
        """Whether the image is a block device, even one that has no identifier."""
        return "device" in self.model_fields_set

    @property
    def has_new_owner(self) -> bool:
        """Whether the image now belongs to another disk, or to this one under another name."""
        return self.now is not None

    @property
    def device_identity(self) -> DeviceIdentity:
        return DeviceIdentity(self.device, tuple(self.device_serials))


class Detachment(_Stored):
    """The moment at which a disk was removed from the config. See `detached`."""

    time_s: float | None = None  # None if the image could not be examined
    modified_ns: int | None = None  # the image's modification time
    read_only: bool = False
    discard_on_exit: bool = False
    settings: dict[str, Any] = {}  # the config keys that determined the disk's identity and layout
    other_settings: dict[str, Any] = {}  # the disk's other config keys
    targets: list[str] = []  # those that mapped the disk
    parents: list[str] = []  # the paths of the image's parents
    directory: str | None = None  # the file mark of the image's directory, if it has parents
    is_given_up: bool = False  # the absent image is gone for good, so it needs no parents


class RestoreRecord(_Stored):
    """A disk's last restore. See `restore_marker`."""

    id: str | None = None
    marker: str | None = None  # the marker file's host and path; None once the restore completes
    arguments: dict[str, Any] | None = None  # those of the action that repeats the restore


class IdentityRecord(_Stored):
    """What initiators recognize a disk by, and how it was last served."""

    seed: str = ""  # hexadecimal. The WWN and the other designators are derived from it.
    vendor: str = ""
    product: str = ""
    serial: str = ""
    unconfirmed: bool = False  # the identity was generated only because none was stored
    # The disk's earlier seeds, each with the time at which `disk new-identity` replaced it
    former_seeds: dict[str, float] = {}
    # The initiators that keep the write cache off, separated by commas. It is a string so that it
    # can travel with the `identity_keys`.
    write_cache_off: str = ""

    format: str | None = None  # see `was_served` and `is_from_first_version`
    size_bytes: int | None = None  # of a raw disk; None accepts any size
    image: ImageRecord | None = None  # None if an older version last served the disk
    # True if the image was served read-only, or if the server has since started without the disk.
    # Older versions did not store this for raw images.
    read_only: bool = False
    # True if this server created the image, and the disk has had no other image since
    created: bool | None = None
    # The server created an empty image that nobody asked for, so it may have replaced a lost disk.
    # The flag stays until the user dismisses it, or the identity is confirmed or changed.
    began_empty: bool = False
    # When the server created that empty image, or first served an existing image with an
    # unconfirmed identity. None if the time is unknown or the clock was wrong.
    began_s: float | None = None
    # The real paths of the image's parents when it was last opened, without its own snapshots. The
    # key is absent if they were never recorded.
    parents: list[str] = []
    directory: str | None = None  # the file mark of the image's directory, if it has parents
    detached: Detachment | None = None  # None once the disk is served again
    restore: RestoreRecord | None = None

    parent_folders: list[str] = []  # inherited from older versions: see `legacy`
    served_bytes: int | None = None  # the size with which a VHD was served: see `legacy`

    @property
    def is_from_first_version(self) -> bool:
        """Whether the disk was last served by the first version, which stored no `format` key."""
        return "format" not in self.model_fields_set

    @property
    def was_served(self) -> bool:
        """Whether the disk has ever been served. Until then, `format` is null."""
        return self.format is not None or self.is_from_first_version

    @property
    def was_served_writable(self) -> bool:
        """Whether the disk was writable when it was last served, and has stayed in the config."""
        return self.was_served and not self.read_only and self.detached is None

    def had_seed(self, seed: str | None, time_s: float) -> bool:
        """Return whether a backup that was made with `seed` at `time_s` belongs to this disk."""
        return seed == self.seed or time_s <= self.former_seeds.get(seed or "", -inf)

    @property
    def last_image(self) -> ImageRecord:
        """The `image`, or an empty record."""
        return self.image or ImageRecord()

    @property
    def identity_keys(self) -> dict[str, str]:
        """The identity and the write cache setting, in the form that control requests carry."""
        keys = self.model_dump(include={"seed", "serial", "vendor", "product"})
        return keys | {"write_cache_off": self.write_cache_off} if self.write_cache_off else keys

    @property
    def cache_off_by(self) -> frozenset[str]:
        """The initiators that keep the write cache off. See `scsi.write_cache`."""
        return frozenset(filter(None, self.write_cache_off.split(",")))

    def with_cache_off_by(self, initiators: Collection[str]) -> IdentityRecord:
        """Return a copy with these initiators as its `cache_off_by`."""
        if not initiators:
            return self.without("write_cache_off")
        return self | IdentityRecord(write_cache_off=",".join(sorted(initiators)))


Records = dict[str, IdentityRecord]


def load_records(state: StateReader) -> Records:
    """Return the records by disk name, including former disks. Blocking. Raises StateError."""
    document = state.load(DOCUMENT) or {}
    # If this counted as empty, every disk would silently get a new identity.
    if not isinstance(document.get("disks", {}), dict):
        raise DamagedState(f'the state document "{DOCUMENT}" has an invalid field')
    entries = entries_in(document)
    return {name: parse_record(name, entry) for name, entry in entries.items()}


def save_records(state: StateStore, records: Mapping[str, IdentityRecord]) -> None:
    """Replace all records durably. Blocking. Raises StateError."""
    state.save(DOCUMENT, document_of(records))


@contextmanager
def changing_records(state: StateStore) -> Iterator[Records]:
    """Yield the records, and save them if the block changes any and does not raise.

    Other threads cannot load or save them meanwhile. Blocking. Raises StateError.
    """
    with state.locked(DOCUMENT):
        before = load_records(state)
        yield (records := dict(before))
        if records.keys() != before.keys() or any(
            record is not before[name] and record.stored() != before[name].stored()
            for name, record in records.items()
        ):
            save_records(state, records)


def seeds_of(state: StateReader) -> dict[str, str]:
    """Return the identity seed of each disk, by name. Blocking. Raises StateError."""
    return seeds_in(load_records(state))


def served_seeds(state: StateReader) -> set[str]:
    """Return every seed that a state directory has served. Blocking. Raises StateError."""
    seeds: set[str] = set()
    for record in load_records(state).values():
        if record.was_served:
            seeds |= {record.seed, *record.former_seeds}
    return seeds


def seeds_in(records: Mapping[str, IdentityRecord]) -> dict[str, str]:
    """Return the identity seed of each record that has one."""
    return {name: record.seed for name, record in records.items() if record.seed}


def records_in(document: Document | None) -> Records:
    """Return the valid records in an unchecked document, such as one from a backup."""
    records = {}
    for name, entry in entries_in(document).items():
        with suppress(StateError):
            records[name] = parse_record(name, entry)
    return records


def parse_record(name: str, entry: object) -> IdentityRecord:
    """Return the record of the disk `name` from its stored form. Raises StateError."""
    try:
        return IdentityRecord.model_validate(entry)
    except ValidationError as error:
        first = error.errors()[0]
        why = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
        raise StateError(f'{DOCUMENT}: disk "{name}" has an invalid entry: {why}') from None


def entries_in(document: Document | None) -> dict[str, Any]:
    """Return the stored form of each record, for code that moves them without reading them."""
    entries = (document or {}).get("disks")
    return dict(entries) if isinstance(entries, dict) else {}


def document_of(records: Mapping[str, IdentityRecord]) -> Document:
    """Return the stored form of the document."""
    return {"disks": {name: record.stored() for name, record in records.items()}}
