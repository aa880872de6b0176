"""Decides whether a copy is of the disk that it will overwrite, and whose identity prevails."""

from functools import cached_property

from ....backup.catalog import Catalog, Order, all_backups
from ....backup.destination import Image
from ....backup.restore.selection import yields_identity
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.identity.identities import identity_of
from ....state.store import StateReader


class IdentityMatch:
    """How a copy relates to a disk of the config, according to the state right now."""

    def __init__(self, config: Config, disk: str, copy: Image) -> None:
        """Blocking. Raises StateError."""
        self._settings = config.disks[disk]
        self._disk = disk
        self._copy = copy
        self._records = load_records(StateReader(config.server.state_dir))
        self._record = self._records.get(disk, IdentityRecord())

    @property
    def is_own(self) -> bool:
        """Whether the copy has the identity that the disk had at the time."""
        return self._record.had_seed(self._copy.seed, self._copy.manifest.time_s)

    @cached_property
    def order(self) -> Order | None:
        """How the copy's disk relates to this one, if this began empty and that is a lookalike."""
        if not self._record.began_empty or self.is_own:
            return None
        backup = self._copy.backup
        # The other backups in its destination may reveal a wrong clock.
        others = [one for one in all_backups([backup.path.parent], []) if one.path != backup.path]
        catalog = Catalog([backup, *others], self._records)
        return catalog.orders(self._disk, self._settings.path, self._record).get(self._copy.seed)

    @property
    def is_of_earlier_disk(self) -> bool:
        """Whether the disk was created empty in place of the one that the copy is of."""
        return self.order is Order.EARLIER

    @property
    def may_be_of_later_disk(self) -> bool:
        """Whether the copy may be of a blank disk that was served in place of this one."""
        return self.order in (Order.LATER, Order.UNKNOWN)

    @property
    def yields_if_recreated(self) -> bool:
        """Whether the disk takes the copy's identity if its image is missing."""
        return yields_identity(self._disk, self._records, self._copy)

    def describe_former_identity(self) -> str:
        record = self._copy.backup.records[self._copy.disk]
        identity = identity_of(self._disk, record, self._settings)
        return f"its former serial number {identity.serial} and WWN {identity.logical_unit_name}"
