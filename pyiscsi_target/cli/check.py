"""`pyiscsi-target check`: validate a config file, and check that this machine can serve it."""

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from ..admin.hosting.certificate_check import inspect_certificate
from ..admin.hosting.container_files import stale_files
from ..admin.hosting.file_advice import host_warnings
from ..admin.hosting.grants.plan import services_of
from ..admin.hosting.preflight import host_problems
from ..admin.hosting.state_advice import changed_identities, lost_registrations, unknown_images
from ..admin.monitoring.alerts.microsoft_target import port_conflicts
from ..admin.monitoring.alerts.volumes import volume_warning
from ..config.load import ConfigError, Problem, load_config, warnings_of
from ..config.messages import Message
from ..config.model import Config
from ..config.pipe import base_dir_of
from ..config.values import format_size
from ..disks.backends.file_checks import size_mismatch, unstable_device_paths
from ..server.identity.clone_detection import remedy_for_copy, this_machine, why_copied
from ..service.firewall import blocked_portals
from ..state.store import DryRunStore, StateError
from ..storage.base import StorageError
from ..storage.formats import ImageFormat
from ..storage.images.orphans import parents_of
from ..storage.schemes import image_path
from ..storage.truncation import why_incomplete
from ..util.deadlines import SPIN_UP_S, run_unless_stalled
from ..util.files import may_exist
from .common.backup_guard import protect_server
from .common.config_file import config_argument
from .common.output import echo
from .mounts import boot_order_warnings


class HostError(ConfigError):
    """The config is valid, but this machine cannot currently serve all of it."""

    exit_status = 1


@click.command()
@config_argument
@click.option(
    "--config-only",
    is_flag=True,
    help="Check only the file, not the disks and ports (for example, in CI).",
)
def check(config: Path, config_only: bool) -> None:
    """Validate CONFIG and check that this machine can serve it. Changes nothing.

    Reports all errors in the file. If there are none, reports everything that would prevent the
    server from starting or a disk from becoming ready. Run it as the user that runs the server, or
    with sudo for the Debian package. It is safe to run while the server is running.

    Exit status: 0 if CONFIG can be served (there may be warnings), 1 if it is valid but this
    machine cannot currently serve it, 2 if CONFIG has errors.
    """
    loaded = load_config(config, requires_secrets=True)
    for warning in warnings_of(loaded, config):
        echo(f"{warning.describe(config)} [warning]", err=True)
    for clause in stale_files(loaded, config):
        echo(f"{clause} [warning]", err=True)
    if config_only:
        echo(f"{config}: OK: {_summary(loaded)}")
        return
    if hung := warnings_of(loaded, config, partial(_hung_disks, base_dir=base_dir_of(config))):
        raise HostError(config, hung)  # every further step would wait for them
    protect_server(config, loaded)
    sizes_bytes: dict[str, int] = {}
    problems = _host_problems(loaded, config, sizes_bytes)
    if not any(problem.key.endswith("web_certificate") for problem in problems):
        problems += warnings_of(loaded, config, partial(_certificate, is_usable=False))
    base_dir = base_dir_of(config)
    expiring = partial(_certificate, is_usable=True)
    changing = partial(unstable_device_paths, base_dir=base_dir)
    incomplete = partial(_incomplete, base_dir=base_dir)
    unsuitable = partial(host_warnings, base_dir=base_dir)
    unknown = partial(unknown_images, base_dir=base_dir)
    outdated = partial(_outdated_sizes, sizes_bytes=sizes_bytes)
    of_state = (_copies, changed_identities, unknown, _registrations, outdated)
    of_servable = () if problems else (*of_state, changing, incomplete, expiring, unsuitable)
    boot_order = partial(boot_order_warnings, file=config)
    for find in (*of_servable, partial(_windows, file=config), boot_order):
        for config_warning in warnings_of(loaded, config, find):
            echo(f"{config_warning.describe(config)} [warning]", err=True)
    if unsaved := volume_warning(loaded, base_dir):
        echo(f"[warning] {unsaved}", err=True)  # the tag is first: the text ends with a command
    wrong = {problem.key for problem in problems}
    for new in warnings_of(loaded, config, partial(_new_images, base_dir=base_dir)):
        if new.key not in wrong:
            echo(new.describe(config))
    if problems:
        raise HostError(config, problems)
    echo(f"{config}: OK: {_summary(loaded)}")


def check_host(config: Config, path: Path) -> None:
    """Raise HostError if this machine cannot serve all of `config`, which was read from `path`."""
    if problems := _host_problems(config, path, sizes_bytes={}):
        raise HostError(path, problems)


def _host_problems(config: Config, path: Path, sizes_bytes: dict[str, int]) -> list[Problem]:
    # Without a handler, Python would print the log to stderr and duplicate the reported problems.
    logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())
    find = partial(host_problems, base_dir=base_dir_of(path), sizes_bytes=sizes_bytes)
    return warnings_of(config, path, find)


def _hung_disks(config: Config, base_dir: Path) -> Iterator[Message]:
    def examine(image: Path) -> None:
        with suppress(OSError, StorageError):  # a later step reports it
            image.stat()
            parents_of(image)

    images = ((image_path(disk.path, base_dir), name) for name, disk in config.disks.items())
    calls = {(image, name): partial(examine, image) for image, name in images if image is not None}
    examined = run_unless_stalled(calls, SPIN_UP_S)
    for image, name in calls:
        if (image, name) not in examined:
            yield ("disks", name), f"{image} or one of its parents is not responding"


def _certificate(config: Config, *, is_usable: bool) -> Iterator[Message]:
    """Report a certificate that has expired or, with `is_usable`, one that is about to."""
    finding = inspect_certificate(config.server)
    if finding is not None and finding.is_usable == is_usable:
        yield ("server", "web_certificate"), f"{finding.text}; renew it"


def _windows(config: Config, file: Path) -> Iterator[Message]:
    """Warn of blocked or conflicting portals, which initiators cannot reach, on Windows."""
    yield from blocked_portals(config, services_of(file))
    yield from ((("server", "portals"), text) for text in port_conflicts(config))


def _copies(config: Config) -> Iterator[Message]:
    """Warn if the state was copied, so that the disks may share their WWNs with the originals."""
    server = config.server
    store = DryRunStore(server.state_dir)
    try:
        why = why_copied(store, config.disks, this_machine(), moves=server.moves)
    except StateError as error:  # the server starts anyway
        yield ("server", "state_dir"), str(error)
        return
    if why is not None:
        remedy = remedy_for_copy(config)
        yield ("server", "state_dir"), f"holds the disks' serial numbers, but {why}; {remedy}"


def _registrations(config: Config) -> Iterator[Message]:
    """Warn of hosts that could no longer use their stored registrations."""
    for finding in lost_registrations(config):
        yield finding.key, finding.text.removesuffix(".")


def _new_images(config: Config, base_dir: Path) -> Iterator[Message]:
    """Describe the missing images that the server will create."""
    for name, disk in config.disks.items():
        image = image_path(disk.path, base_dir)
        if image is not None and not (disk.cdrom or may_exist(image)):
            size = "" if disk.size_bytes is None else f" of {format_size(disk.size_bytes)}"
            kind = "an empty disk" if disk.differencing_of is None else "a copy of its parent"
            yield ("disks", name), f"does not exist yet; {kind}{size} will be created: '{image}'"


def _outdated_sizes(config: Config, sizes_bytes: dict[str, int]) -> Iterator[Message]:
    """Warn of disks that are served at their full size although the configured one is smaller."""
    for name, size_bytes in sizes_bytes.items():
        if mismatch := size_mismatch(config.disks[name], size_bytes):
            yield ("disks", name, "size"), mismatch


def _incomplete(config: Config, base_dir: Path) -> Iterator[Message]:
    """Warn about raw images that appear to be truncated."""
    for name, disk in config.disks.items():
        image = image_path(disk.path, base_dir)
        if image is not None and disk.image_format is ImageFormat.RAW and not disk.cdrom:
            with suppress(OSError):  # already reported as a problem
                if (why := why_incomplete(image, disk.block_size)) is not None:
                    yield ("disks", name), f"{image}: {why}"


def _summary(config: Config) -> str:
    counts = (
        (len(config.targets), "target"),
        (len(config.disks), "disk"),
        (len(config.server.portals), "portal"),
    )
    return ", ".join(f"{count} {noun}{'' if count == 1 else 's'}" for count, noun in counts)
