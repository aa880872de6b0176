"""`pyiscsi-target serve IMAGE...`: finds or writes the config for these images.

The config is beside the first image. It is used again the next time, also if the images come in
another order or with new ones. So their identities, LUNs and reservations stay. No image is ever
removed from it: hosts would find another disk at a LUN that they know, and destroy its data.
"""

import contextlib
import logging
import os
import re
import shlex
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import click

from ...admin.actions.new_disk import new_disk, unused_name
from ...admin.config_detection import configs_with, disks_by_file
from ...admin.control import ControlError, NotRunning, ask
from ...config.create import NewDisk, create_config, state_dir_for
from ...config.edit import add_disk, add_lun, edit_config, set_portals, set_web
from ...config.load import config_error, load_config
from ...config.model import Config, InitiatorRule, is_pattern
from ...config.values import parse_endpoint
from ...disks.images import KnownDisks
from ...iscsi.constants import ISCSI_PORT
from ...server.local_addresses import in_container, private_networks
from ...storage.schemes import image_path
from ..output import tell


@dataclass(frozen=True, slots=True)
class Options:
    """What the command line says besides the images. Empty: not given."""

    size_bytes: int | None = None
    allow: Sequence[str] = ()
    portals: Sequence[str] = ()
    web: str | None = None

    @property
    def is_local(self) -> bool:
        """Whether only this host, or this container, can reach the portals."""
        hosts = [parse_endpoint(portal, ISCSI_PORT).host for portal in self.portals]
        return bool(hosts) and all(ip_address(host).is_loopback for host in hosts)


def config_for(images: Sequence[Path], options: Options) -> Path:
    """The config with these images: as it is, extended, or new.

    Raises ConfigError, StorageError if an image cannot be used, and ControlError.
    """
    found = list(configs_with(images))
    if len(found) > 1:
        names = " and ".join(path.name for path, _ in found)
        raise click.UsageError(
            f"these images belong to {names}; to serve them together, delete one of these configs"
            " (its images will be new disks for their hosts)"
        )
    if found:
        path, config = found[0]
        _extend(path, config, images, options)
    else:
        path = images[0].with_suffix(".toml")
        _create(path, images, options)
    return path


# Create


def _create(path: Path, images: Sequence[Path], options: Options) -> None:
    if path.exists():
        load_config(path)  # its mistakes may be the reason why the image was not found in it
        command = _attach_command(path, images[:1])
        raise config_error(
            path, (), f"exists already, without {images[0]}; to add it, run: {command}"
        )
    _require_place(images)
    if not options.allow and in_container() and not options.is_local:
        raise click.UsageError(
            "--allow is required in a container: behind its NAT, strangers have private addresses; "
            "add the name, address or network of each host, such as --allow 192.168.1.0/24"
        )
    disks = _new_disks(path, images, options, (), state_dir_for(path.absolute()))
    initiators = options.allow or private_networks()
    create_config(
        path,
        _target_name(path.stem),
        disks,
        initiators=initiators,
        portals=options.portals,
        web=options.web,
    )
    tell(logging.INFO, f"{path}: written; it is used again for these images, and can be changed")
    if not options.allow:
        tell(
            logging.INFO,
            f"Without --allow, this host's private networks may connect: {', '.join(initiators)}",
        )


def _new_disks(
    path: Path, images: Sequence[Path], options: Options, taken: Iterable[str], state_dir: Path
) -> dict[str, NewDisk]:
    """The entries for the images in the config at `path`, by name."""
    known = KnownDisks(state_dir)
    disks: dict[str, NewDisk] = {}
    for image in images:
        rename = f"stop the server and rename it to {{}} in {path}"
        name = unused_name(image, {*taken, *disks}, known, rename, tell)
        disks[name] = new_disk(image, options.size_bytes, path, "--size", tell)
    return disks


def _require_place(images: Sequence[Path]) -> None:
    """Raise UsageError if no config can be kept beside the first image."""
    folder = images[0].absolute().parent
    if not folder.is_dir():
        raise click.UsageError(f"{folder}: no such directory")
    in_memory = any(image_path(str(image), Path()) is None for image in images)
    writable = os.access(folder, os.W_OK)
    if in_memory or folder.is_relative_to("/dev") or not writable:
        disks = [part for image in images for part in ("--disk", str(image))]
        command = shlex.join(["pyiscsi-target", "init", "config.toml", *disks])
        reason = "" if writable else f", because {folder} is not writable"
        raise click.UsageError(
            f"no config can be kept beside {images[0]}{reason}; write one in another folder:"
            f" {command}"
        )


def _target_name(disk: str) -> str:
    """A name that no other host of the network uses."""
    host = socket.gethostname().partition(".")[0]
    name = re.sub("[^a-z0-9.-]+", "-", f"{host}.{disk}".lower()).strip("-.")
    return f"iqn.2026-11.lab.example:{name}"


# Use again


def _extend(path: Path, config: Config, images: Sequence[Path], options: Options) -> None:
    """Add the images and portals that the config does not have."""
    known = disks_by_file(config)
    new = [image for image in images if image.resolve() not in known]
    asked = {image.resolve() for image in images}
    others = ", ".join(name for file, name in known.items() if file not in asked)
    if others:
        command = shlex.join(["pyiscsi-target", "serve", str(path)])
        raise config_error(
            path, ("disks",), f"also has {others}; to serve all disks, run: {command}"
        )
    with contextlib.suppress(NotRunning):
        ask(config.server.state_dir, "reservations")
        command = _attach_command(path, new)
        raise ControlError(f"{path}: is served already; to add an image, run: {command}")
    _check_allowed(path, config, options.allow)
    if new and len(config.targets) != 1:
        command = f"{_attach_command(path, new)} --target NAME"
        raise config_error(
            path, ("targets",), f"has not one target; to add the image, run: {command}"
        )
    disks = _new_disks(path, new, options, config.disks, config.server.state_dir)
    first_lun = 1 + max(
        (lun for target in config.targets.values() for lun in target.luns), default=-1
    )

    if disks or options.portals or options.web is not None:
        with edit_config(path) as edit:
            if options.portals:
                set_portals(edit.document, options.portals)
            if options.web is not None:
                set_web(edit.document, options.web)
            for lun, (name, disk) in enumerate(disks.items(), first_lun):
                size = disk.size_bytes
                add_disk(edit.document, name, disk.path, disk.block_size, size_bytes=size)
                add_lun(edit.document, next(iter(config.targets)), lun, name)
            edit.write()


def _attach_command(path: Path, images: Sequence[Path]) -> str:
    image = str(images[0]) if images else "IMAGE"
    return shlex.join(["pyiscsi-target", "disk", "attach", image, "--config", str(path)])


def _check_allowed(path: Path, config: Config, allow: Sequence[str]) -> None:
    """Raise ConfigError if someone who is named with --allow is not in the config."""
    for name, target in config.targets.items():
        for initiator in allow:
            rule = InitiatorRule.model_validate(initiator)
            if rule not in target.initiators:
                key = ("targets", name, "initiators")
                is_name = rule.name is not None and not is_pattern(rule.name)
                command = shlex.join(["pyiscsi-target", "allow", str(path), initiator])
                hint = f"to add it, run: {command}" if is_name else "add it in this file"
                raise config_error(path, key, f"has no entry {initiator}; {hint}")
