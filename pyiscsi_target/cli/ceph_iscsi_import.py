"""`init --from`: import the disks, targets and CHAP secrets of ceph-iscsi."""

import logging
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import click

from ..config.editing.ceph_iscsi import MAX_BYTES, Gateways, parse_gateways, read_gateways
from ..config.editing.ceph_iscsi_import import take_over
from ..config.editing.create import require_unused
from ..config.values import MIN_SECRET_BYTES
from ..util import shell
from .common.output import echo, inform, on_terminal
from .common.results import wants_json

_OBJECT = "gateway.conf"
_IN_CEPH = "rbd:"
_USER = "admin"


def import_from(source: str, config: Path, portals: Sequence[str]) -> None:
    """Write `config` from ceph-iscsi's settings in `source`. Raises ExpectedError.

    Also prints what will differ from ceph-iscsi, and the steps that remain.
    """
    require_unused(config)
    in_ceph = source.startswith(_IN_CEPH)
    gateways = _from_cluster(source) if in_ceph else read_gateways(Path(source))
    if on_terminal() and not wants_json():
        gateways = gateways.with_passwords(_ask)
    done = take_over(gateways, config, portals)
    echo(f"{config}: written, with the disks and targets of ceph-iscsi")
    for note in done.notes:
        inform(logging.WARNING, f"- {note}")
    for file, user in done.missing.items():
        inform(
            logging.WARNING,
            f'- the CHAP secret of "{user}" is encrypted; write it to {file}, and run:'
            f" {shell.join(['chmod', '600', str(file)])}",
        )
    echo("Stop the ceph-iscsi gateways, then run:")
    echo(shell.join(["pyiscsi-target", "serve", str(config)]))


def _from_cluster(source: str) -> Gateways:
    """Read ceph-iscsi's settings from `rbd:POOL`, with the default Ceph configuration and user."""
    from ..storage.ceph.library import Cluster

    pool_name, _, name = source.removeprefix(_IN_CEPH).partition("/")
    with closing(Cluster(None, _USER)) as cluster, closing(cluster.pool(pool_name)) as pool:
        content = pool.read_object(name or _OBJECT, MAX_BYTES + 1)
    return parse_gateways(content, Path(source))


def _ask(user: str, purpose: str) -> str | None:
    question = f'CHAP secret of "{user}" ({purpose}), or leave empty to add it later'
    while True:
        answer: str = click.prompt(question, default="", show_default=False, hide_input=True)
        if not answer or len(answer.encode()) >= MIN_SECRET_BYTES:
            return answer or None
        echo(f"a CHAP secret must have at least {MIN_SECRET_BYTES} characters", err=True)
