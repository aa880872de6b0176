"""Configurations as ceph-iscsi stores them, in the format of each of its versions."""

import base64
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

TARGET = "iqn.2003-01.com.redhat.iscsi-gw:lab"
HOST_1, HOST_2 = "iqn.1994-05.com.redhat:host-1", "iqn.1994-05.com.redhat:host-2"
WWN = "fc1071d-7e2f-4df0-95c8-925a617e2d62"  # without its first digit
ADDRESSES = ["192.0.2.1", "192.0.2.2"]
TIME = "2024/05/17 08:30:00"
ENCRYPTED = base64.b64encode(bytes(range(256))).decode()  # with a 2048-bit key

Password = tuple[str, str]


def auth(
    version: int, login: Password = ("", ""), mutual: Password = ("", "")
) -> dict[str, object]:
    """Return the CHAP settings of a client or target. Long secrets are marked as encrypted."""
    sides = {"": login, "mutual_": mutual}
    if version < 8:
        texts = {prefix: "/".join(side) if side[0] else "" for prefix, side in sides.items()}
        return {"chap": texts[""], **({"chap_mutual": texts["mutual_"]} if version > 3 else {})}
    keys: dict[str, object] = {}
    for prefix, (user, password) in sides.items():
        keys[f"{prefix}username"] = user
        keys[f"{prefix}password"] = password
        keys[f"{prefix}password_encryption_enabled"] = len(password) > 16
    return keys


def disk_key(version: int, image: str) -> str:
    return image.replace("/", ".") if version < 7 else image


def client(
    version: int,
    luns: Mapping[str, int],
    login: Password = ("", ""),
    mutual: Password = ("", ""),
    group: str = "",
) -> dict[str, object]:
    mapped = {disk_key(version, image): {"lun_id": lun} for image, lun in luns.items()}
    return {"auth": auth(version, login, mutual), "luns": mapped, "group_name": group}


def target(
    version: int, clients: Mapping[str, object], images: Sequence[str], **more: object
) -> dict[str, Any]:
    keys = [disk_key(version, image) for image in images]
    disks = keys if version < 11 else {key: {"lun_id": lun} for lun, key in enumerate(keys)}
    return {
        "clients": clients,
        "controls": {},
        "created": TIME,
        "disks": disks,
        "groups": {},
        "ip_list": ADDRESSES,
        "portals": {},
        **({"acl_enabled": True} if version > 5 else {}),
        **({"auth": auth(version)} if version > 10 else {}),
        **more,
    }


def stored(
    version: int, images: Sequence[str], targets: Mapping[str, dict[str, Any]], /, **more: object
) -> dict[str, Any]:
    """Return the whole document. Up to version 3, it has only one target."""
    disks: dict[str, dict[str, object]] = {}
    for number, image in enumerate(images):
        pool, name = image.split("/")
        disks[disk_key(version, image)] = {
            "created": TIME,
            "image": name,
            "owner": "gateway-1",
            "pool": pool,
            "pool_id": 2,
            "wwn": f"{number:x}{WWN}",
            **({"backstore": "user:rbd"} if version > 4 else {}),
        }
    document: dict[str, Any] = {
        "created": TIME,
        "disks": disks,
        "epoch": 7,
        "updated": TIME,
        "version": version,
    }
    if version > 3:
        discovery = {"discovery_auth": auth(version)}
        return {**document, "gateways": {}, "targets": targets, **discovery, **more}
    ((name, only),) = targets.items()
    gateway = {"active_luns": 1, "iqn": name, "portal_ip_address": ADDRESSES[0], "tpgs": 2}
    gateways = {"created": TIME, "iqn": name, "ip_list": ADDRESSES, "gateway-1": gateway}
    clients = {"clients": only["clients"], "controls": only["controls"]}
    groups = {"groups": {}} if version > 2 else {}
    return {**document, "gateways": gateways, **clients, **groups, **more}


def write(folder: Path, document: object) -> Path:
    """Write the file that `rados get` would produce."""
    path = folder / "gateway.conf"
    path.write_text(json.dumps(document, indent=4, sort_keys=True), encoding="utf-8")
    return path
