"""Snapshots of image files, through the same code as `disk snapshot FILE`."""

from pathlib import Path

from pyiscsi_target.admin.actions.disks.image_files import ImageFiles


def change_snapshots(request, images, name):
    """`request` is "snapshot", "restore" or "delete-snapshot". Raises ExpectedError."""
    names = [str(image) for image in images]
    files = ImageFiles(Path(), names=names)
    files.ask(files.load(), request, disks=names, snapshot=name)
