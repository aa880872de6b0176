"""Decides whether a copy may overwrite a disk, and whose identity prevails.

The first row that applies decides. The disk keeps its own identity unless the row says otherwise.

    the copy                                    without --force             with --force
    ------------------------------------------  --------------------------  ---------------------
    has the disk's identity, or none            restored                    restored
    becomes the new image of a disk that has    restored, with its          the same
      never been served (`yields_identity`)     identity: NEVER_SERVED
    is of an earlier disk, in whose place this  restored, with its          restored
      one began empty, and the user has         identity: BEGAN_EMPTY
      specified that very backup
    the same, but found in a destination        rejected: specify it        restored
    may be of a later, blank disk               rejected: restore a copy    restored
    has any other identity                      rejected                    restored
"""

from enum import Enum
from functools import cached_property

from ....backup.catalog import Catalog, Order, all_backups
from ....backup.destination import Image
from ....backup.restore.selection import yields_identity
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.identity.identities import identity_of
from ....state.store import StateReader
from ....util.errors import ExpectedError

LOST_STATE = (
    "If the state directory was lost and this is the same disk, detach it and repeat the restore,"
    " which then brings back the WWN too"
)


class Adoption(Enum):
    """Why a disk takes the identity of the copy that it gets. The value appears in previews."""

    NEVER_SERVED = "has never been served from this state directory"
    BEGAN_EMPTY = "was created empty in place of the disk in this backup"


class IdentityMatch:
    """How a copy relates to a disk of the config, according to the state right now."""

    def __init__(
        self,
        config: Config,
        disk: str,
        copy: Image,
        *,
        force: bool = False,
        is_specified: bool = False,
    ) -> None:
        """`is_specified` means that the user chose its backup. Blocking. Raises StateError."""
        self._force = force
        self._is_specified = is_specified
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
        others = [
            other for other in all_backups([backup.path.parent], []) if other.path != backup.path
        ]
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

    def adoption(self, *, is_new_image: bool) -> Adoption | None:
        """Return why the disk takes the copy's identity, or None if it keeps its own."""
        if is_new_image and yields_identity(self._disk, self._records, self._copy):
            return Adoption.NEVER_SERVED
        if self._is_specified and not self._force and self.is_of_earlier_disk:
            return Adoption.BEGAN_EMPTY
        return None

    def why_foreign(self, seed: str | None) -> str | None:
        """Describe a copy whose identity is not `seed`, unless the user has evidently chosen it."""
        copy = self._copy
        if seed is None or copy.seed in (None, seed):
            return None
        if self.is_own or self.adoption(is_new_image=False):
            return None
        return (
            f'{copy.backup.path}: its disk "{copy.disk}" has another WWN, so it may be another'
            f" disk or from another server (config {copy.manifest.config} on"
            f" {copy.manifest.host})"
        )

    def require_accepted(self, seed: str | None) -> None:
        """Raise ExpectedError if the table rejects the copy for a disk with this seed."""
        text = self.why_foreign(seed)
        if text is None or self._force:
            return
        copy = self._copy
        if self.may_be_of_later_disk:
            raise ExpectedError(
                f'{copy.backup.path}: its disk "{copy.disk}" has another WWN, and may be a blank'
                " disk that was served while a drive was not mounted. To check it, restore it as a"
                " separate disk, with --as-copy"
            )
        if self.is_of_earlier_disk:
            raise ExpectedError(
                f'disk "{self._disk}" was created empty, and has no copy here, but an earlier disk'
                f" with its name and path has. To restore that, specify {copy.backup.path}"
            )
        raise ExpectedError(
            f"{text}. {LOST_STATE}. Otherwise, use --force to restore only the data, or --name"
            " to add it as a separate disk"
        )

    def describe_former_identity(self) -> str:
        record = self._copy.backup.records[self._copy.disk]
        identity = identity_of(self._disk, record, self._settings)
        return f"its former serial number {identity.serial} and WWN {identity.logical_unit_name}"
