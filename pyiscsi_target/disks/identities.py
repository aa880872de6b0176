"""Disk identities, which are generated once, stored, and never changed.

The serial number and designators of a disk are derived from a random seed. The seed is stored under
the disk's name, so its file can be moved, resized or converted. `vendor`, `product` and `serial` in
the config override the stored values.

The same document records how each disk was last served (`records`) and from which image (`images`).
"""

import secrets
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from ..config.model import DiskConfig
from ..scsi.identifiers import (
    DEFAULT_PRODUCT,
    DEFAULT_REVISION,
    DEFAULT_VENDOR,
    SEED_BITS,
    Identity,
    parse_naa,
    seed_of_new_disk,
)
from ..state.store import StateError, StateReader, StateStore, is_in_use
from .detached import CREATED, DETACHED, detachment_of, is_same_file
from .images import DOCUMENT, assign_images, describe_image, mark_image

UNCONFIRMED = "unconfirmed"  # true if the identity was generated only because none was stored
IDENTITY_KEYS = ("seed", "serial", "vendor", "product")

_NEVER_SERVED: Mapping[str, str | None] = {"format": None}


def identities_of(
    disks: Mapping[str, DiskConfig],
    store: StateStore,
    random_bits: Callable[[int], int] = secrets.randbits,
) -> dict[str, Identity]:
    """Return the identities of all disks by name, generating and storing those of new disks.

    A disk that is removed from the config keeps its identity, in case it returns. Raises
    StateError, including when a configured `naa` equals the WWN of another disk.
    """
    with store.locked(DOCUMENT):  # several disks may be opened concurrently
        stored = dict((store.load(DOCUMENT) or {}).get("disks", {}))
        new = [name for name in disks if name not in stored]
        for name in new:
            image = describe_image(disks[name].path, store.directory)
            stored[name] = {**_new_entry(random_bits), "image": image, UNCONFIRMED: True}
        if new:
            store.save(DOCUMENT, {"disks": stored})
    identities = {name: identity_of(name, stored[name], disk) for name, disk in disks.items()}
    _require_unique_wwns(disks, identities)
    return identities


def _require_unique_wwns(
    disks: Mapping[str, DiskConfig], identities: Mapping[str, Identity]
) -> None:
    """Raise StateError if two disks have the same WWN, which the config alone cannot reveal."""
    generated = {identities[name].naa: name for name, disk in disks.items() if disk.naa is None}
    generated.pop(b"", None)  # disks that are identified by `eui64` or `t10_id` have no WWN
    for name, disk in disks.items():
        other = generated.get(identities[name].naa, name)
        if other != name and disk.naa is None:  # possible after an interrupted rename
            raise StateError(
                f'disks "{name}" and "{other}" have the same identity, so initiators would treat'
                " them as one disk; for the newer one, run: pyiscsi-target disk new-identity DISK"
                " --config CONFIG"
            )
        if other != name:
            raise StateError(
                f'disks.{name}.naa: is the WWN of disk "{other}", so initiators would treat them as'
                " one disk; remove one of them from the config, or use another value"
            )


def record_image(name: str, disk: DiskConfig, directory: Path) -> None:
    """Record a disk's image as detached, before the disk is removed from the config.

    Does nothing if a server is running, because it has already done this. Raises StateError.
    """
    if not directory.is_dir() or is_in_use(directory):
        return
    store = StateStore(directory)
    try:
        disks = (store.load(DOCUMENT) or {}).get("disks", {})
        image = mark_image(disk.path, directory)
        recorded = disks.get(name, {}).get("image") or {}
        if recorded.get("device") and recorded.get("path") == image.get("path"):
            return  # the path may lead to another device by now
        if name not in disks:
            return
        if recorded != image:
            if "image" not in disks[name]:  # last served by an older version: see `legacy_settings`
                disks[name].setdefault("served_bytes", 0)
            if not is_same_file(recorded, image):
                disks[name].pop(CREATED, None)
            assign_images(disks, {name: image})
        if image.get("file"):
            disks[name][DETACHED] = detachment_of(Path(image["path"]), disk)
        store.save(DOCUMENT, {"disks": disks})
    finally:
        store.close()


def forget_sizes(names: Iterable[str], directory: Path) -> None:
    """Accept any size for these disks at the next start. Raises StateError."""
    if not directory.is_dir():
        return
    store = StateStore(directory)
    try:
        disks = (store.load(DOCUMENT) or {}).get("disks", {})
        known = [name for name in names if disks.get(name, {}).get("size_bytes") is not None]
        for name in known:
            disks[name]["size_bytes"] = None
        if known:
            store.save(DOCUMENT, {"disks": disks})
    finally:
        store.close()


def seeds_of(store: StateReader) -> dict[str, str]:
    """Return the identity seed of each disk, by name. Raises StateError."""
    disks = (store.load(DOCUMENT) or {}).get("disks", {})
    return {name: entry["seed"] for name, entry in disks.items() if "seed" in entry}


def regenerate_identities(
    disks: Mapping[str, DiskConfig],
    store: StateStore,
    random_bits: Callable[[int], int] = secrets.randbits,
) -> dict[str, tuple[Identity, Identity]]:
    """Generate new identities. Return (old, new) for each disk that already had one.

    `vendor` and `product` are kept, because initiators select settings by them. Raises StateError.
    """
    with store.locked(DOCUMENT):
        stored = (store.load(DOCUMENT) or {}).get("disks", {})
        changed = {}
        for name in [name for name in disks if name in stored]:
            new = _new_entry(random_bits)
            before = identity_of(name, stored[name], disks[name])
            stored[name] = {**stored[name], "seed": new["seed"], "serial": new["serial"]}
            stored[name].pop(UNCONFIRMED, None)
            changed[name] = before, identity_of(name, stored[name], disks[name])
        store.save(DOCUMENT, {"disks": stored})
    return changed


def confirm_identities(
    disks: Mapping[str, DiskConfig], store: StateStore, former: Mapping[str, Mapping[str, str]]
) -> dict[str, Identity]:
    """Give disks their `former` identities, or with an empty one, confirm the current one.

    Returns the identities of all `disks`. Raises StateError, and then changes nothing.
    """
    with store.locked(DOCUMENT):
        stored = (store.load(DOCUMENT) or {}).get("disks", {})
        for name, entry in former.items():
            for other in stored.keys() - {name}:
                if "seed" in entry and stored[other].get("seed") == entry["seed"]:
                    raise StateError(f'disk "{other}" has the former identity of disk "{name}"')
            stored[name] |= {key: entry[key] for key in IDENTITY_KEYS if key in entry}
            stored[name].pop(UNCONFIRMED, None)
        identities = {name: identity_of(name, stored[name], disk) for name, disk in disks.items()}
        _require_unique_wwns(disks, identities)
        store.save(DOCUMENT, {"disks": stored})
    return identities


def _new_entry(random_bits: Callable[[int], int]) -> dict[str, str | None]:
    seed = seed_of_new_disk(random_bits(SEED_BITS))
    identity = Identity.from_seed(seed, vendor=DEFAULT_VENDOR, product=DEFAULT_PRODUCT)
    return {
        "seed": f"{seed:016x}",
        "vendor": identity.vendor,
        "product": identity.product,
        "serial": identity.serial,
        **_NEVER_SERVED,
    }


def identity_of(name: str, stored: Mapping[str, str], disk: DiskConfig) -> Identity:
    """Return the identity that a disk has with a stored entry. Raises StateError."""
    try:
        return Identity.from_seed(
            int(stored["seed"], 16),
            vendor=disk.vendor or stored["vendor"],
            product=disk.product or stored["product"],
            revision=disk.revision or DEFAULT_REVISION,
            serial=disk.serial or stored["serial"],
            naa=parse_naa(disk.naa) if disk.naa else None,
            eui64=bytes.fromhex(disk.eui64.removeprefix("eui.")) if disk.eui64 else None,
            t10_id=disk.t10_id,
        )
    except (KeyError, TypeError, ValueError) as error:
        raise StateError(f'{DOCUMENT}: disk "{name}" has an invalid entry: {error}') from error
