"""`disk list`."""

from pathlib import Path

from ...admin.actions.disk_inventory import DiskInfo, find_hung_images, list_disks, with_snapshot
from ...admin.actions.disks.detached_images import DetachedImageInfo, DetachedImages
from ...admin.actions.list_filters import ListFilter
from ...admin.control.command_line import command_line
from ...admin.control.names import short_names
from ...config.values import format_size
from ..common.lists import FILTERS, NO_MATCH, Row, list_command, print_list, served_config
from ..common.output import echo, echo_json, print_table


@list_command("List disks with their sizes, LUNs and serial numbers.", *FILTERS)
def disk_list(file: Path, as_json: bool, snapshot: str | None, **wanted: str | None) -> None:
    """List the disks in CONFIG with their sizes, LUNs, serial numbers and WWNs.

    Used includes the disk's snapshots. A disk gets its serial number and WWN when it is first
    served. The images of detached disks are listed below the disks.
    """
    config, status, common = served_config(file, as_json)
    names = ListFilter(**wanted).disks(config, file)
    chosen = {name: disk for name, disk in config.disks.items() if name in names}
    is_filtered = any((snapshot, *wanted.values()))
    if not is_filtered:
        find_hung_images(config)
    disks = list_disks(config.model_copy(update={"disks": chosen}), file, status)
    if snapshot is not None:
        disks = with_snapshot(disks, snapshot)
    detached = [] if is_filtered else DetachedImages(config, file).report()
    if as_json:
        echo_json({**common, "disks": disks, "detached": detached})
        return
    targets = short_names(config.targets)
    titles = ("Disk", "Size", "Used", "Format", "LUNs", "Snapshots", "Serial", "WWN", "Path")
    command = command_line("disk", "add", "NAME", "SIZE", "--config", str(file))
    rows = [_disk_row(disk, targets) for disk in disks]
    hint = NO_MATCH if config.disks else f"No disks. To create one, run: {command}"
    print_list(titles, rows, hint, running=status is not None)
    if detached:
        echo("")
        print_table(("Detached disk", "Used", "Path", "Deletable"), [*map(_detached_row, detached)])
    for disk in disks:
        if disk["problem"] is not None:
            echo(f'Disk "{disk["name"]}": {disk["problem"]}', err=True)


def _disk_row(disk: DiskInfo, targets: dict[str, str]) -> Row:
    kind = (disk["format"], disk["provisioning"], "read-only" if disk["read_only"] else None)
    return (
        disk["name"],
        _size(disk["size_bytes"]),
        _size(disk["allocated_bytes"]),
        ", ".join(filter(None, kind)),
        [f"{mapping['lun']} on {targets[mapping['target']]}" for mapping in disk["luns"]] or "none",
        str(len(disk["snapshots"])) if disk["supports_snapshots"] else "-",
        disk["serial"] or "-",
        disk["wwn"] or "-",
        disk["path"],
    )


def _detached_row(image: DetachedImageInfo) -> Row:
    deletable = "yes" if image["why_kept"] is None else f"no: {image['why_kept']}"
    return image["name"], _size(image["allocated_bytes"]), image["path"], deletable


def _size(size_bytes: int | None) -> str:
    return "-" if size_bytes is None else format_size(size_bytes)
