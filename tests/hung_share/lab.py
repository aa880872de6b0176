"""A cluster's disks on a healthy drive, and a share behind every other path of their config."""

import os
import sys
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from tests.hung_share.share import Share, mounted_share
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, serving
from tests.support.servers.recipients import self_signed, shared_webhook
from tests.support.servers.server import TARGET, toml_document

OTHER = "iqn.2026-11.example.test:other"
DISKS_ON_SHARE = "first", "vm", "dvd"  # the disks that need the share


def create(path):
    create_image(path, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 2 * MIB))


def _write_private(path, text, mode=0o600):
    path.write_text(text)
    path.chmod(mode)


def fill_share(share):
    for name in ("images", "golden", "unused", "backups", "secrets"):
        (share / name).mkdir(parents=True)
    for name in ("images/first.vhdx", "golden/base.vhdx", "unused/linked.vhdx"):
        create(share / name)
    for name in ("first", "second"):
        (share / f"images/{name}.iso").write_bytes(bytes(MIB))
    for name in ("chap", "mutual"):
        _write_private(share / "secrets" / name, name.ljust(16, "x"))
    _write_private(share / "secrets/hook", f"http://127.0.0.1:{shared_webhook().port}/hook")
    _write_private(share / "notify", f"#!{sys.executable} -IS\n", 0o700)
    (share / "ceph.conf").touch()
    self_signed(share / "secrets")


def write_config(directory, share, secrets):
    """Write the config, whose first disk is on the share, and return its path."""
    tables = {
        "server": {
            "portals": ["127.0.0.1:0"],
            "ceph_conf": share / "ceph.conf",
            "disk_folders": ["disks", share / "images"],
            "parent_folders": [share / "unused", share / "golden"],
            "backup_folder": share / "backups",
            "on_problem": [share / "notify"],
            "web": False,
            "web_https": True,
            "web_certificate": share / "secrets/mock.pem",
            "web_private_key": share / "secrets/mock.pem",
        },
        "disks.first": {"path": share / "images/first.vhdx"},
        "disks.data": {"path": "disks/data.vhdx", "size": 2 * MIB},
        "disks.quorum": {"path": "disks/quorum.vhdx", "size": 2 * MIB},
        "disks.vm": {"path": "disks/vm.vhdx", "differencing_of": share / "golden/base.vhdx"},
        "disks.dvd": {"path": share / "images/first.iso", "cdrom": True},
        f'targets."{TARGET}"': {"luns": {0: "data", 1: "quorum"}, "initiators": [INITIATOR]},
        f'targets."{OTHER}"': {
            "luns": dict(enumerate(DISKS_ON_SHARE)),
            "initiators": [INITIATOR],
            "chap": {"user": "node", "secret_file": secrets / "chap"},
            "mutual_chap": {"user": "target", "secret_file": secrets / "mutual"},
        },
        "backup_jobs.remote": {"destination": share / "backups/remote", "keep": 1},
        "backup_jobs.local": {"destination": directory / "local", "keep": 1},
        "snapshot_jobs.hourly": {"target": TARGET, "keep": 1},
        "notifications.hook": {"secret_file": secrets / "hook"},
    }
    (directory / "disks").mkdir()
    (directory / "config.toml").write_text(toml_document(tables))
    return directory / "config.toml"


@dataclass
class Lab:
    directory: Path
    config: Path
    source: Path  # the share's files, as its server sees them
    mounted: Path
    share: Share

    @asynccontextmanager
    async def serving(self):
        """Yield a running server, and the session of a node with the cluster's target."""
        async with serving(load_config(self.config), self.directory) as live:
            portal = Portal(*live.address())
            try:
                async with Session.connect(portal, TARGET, Initiator(INITIATOR)) as node:
                    await node.ready(0)
                    yield live, node
            finally:
                self.share.recover()  # or the server could not close its disks


@contextmanager
def lab_in(tmp_path, *, has_local_secrets=False):
    """Yield a `Lab`. No config can be loaded while its secret files hang."""
    directory, source, mounted = tmp_path / "lab", tmp_path / "nas", tmp_path / "share"
    directory.mkdir()
    fill_share(source)
    config = write_config(
        directory, mounted, (source if has_local_secrets else mounted) / "secrets"
    )
    with mounted_share(source, mounted) as share:
        # Other files next to the cluster's images lead to the share too.
        os.symlink(mounted / "unused/linked.vhdx", directory / "disks/link.vhdx")
        create_child(directory / "disks/foreign.vhdx", mounted / "golden/base.vhdx")
        yield Lab(directory, config, source, mounted, share)
