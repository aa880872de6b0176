"""Decides whether a copy may overwrite a disk, and whose identity prevails.

Two disks are involved, which may or may not be the same:

- The *configured disk* is in the config now, and is the one that would be overwritten.
- The *backed-up disk* is the one that the copy was made of.

The first row that applies decides. The configured disk keeps its identity unless the row adopts
that of the backed-up disk.

    situation                                       without --force           with --force
    ----------------------------------------------  ------------------------  ------------
    both disks have the same identity, or the       restored                  restored
      backup records none
    the configured disk has never been served, and  restored, and adopted:    restored, and
      gets a new image (`yields_identity`)          NEVER_SERVED              adopted
    the configured disk was created empty in place  restored, and adopted:    restored
      of the backed-up disk, and the user has       BEGAN_EMPTY
      specified that very backup
    it was created empty like that, but the user    rejected: specify the     restored
      has specified only a destination              backup
    the backed-up disk may be a blank one that was  rejected: use --as-copy   restored
      served in place of the configured disk
    the identities differ for any other reason      rejected                  restored
"""

from enum import Enum
from functools import cached_property

from ....backup.catalog import Catalog, Order, all_backups, yields_identity
from ....backup.destination import Image
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.identity.identities import identity_of
from ....state.store import StateReader
from ....util.errors import ExpectedError

LOST_STATE = (
    "If the state directory was lost and this is the same disk, detach it and restore it by name,"
    " which then brings back the WWN too"
)


class Adoption(Enum):
    """Why the configured disk takes the backed-up disk's identity. Previews show the value."""

    NEVER_SERVED = "has never been served from this state directory"
    BEGAN_EMPTY = "was created empty in place of the disk in this backup"


class IdentityMatch:
    """How the backed-up disk of `copy` relates to the configured `disk`, in the current state."""

    def __init__(
        self,
        config: Config,
        disk: str,
        copy: Image,
        *,
        force: bool = False,
        is_specified: bool = False,
    ) -> None:
        """Load the identity records. Blocking.

        `is_specified` means that the user specified the copy's backup, and not just its
        destination. Raises StateError.
        """
        self._force = force
        self._is_specified = is_specified
        self._copy = copy
        self._configured_name = disk
        self._configured_settings = config.disks[disk]
        self._records = load_records(StateReader(config.server.state_dir))
        self._configured_record = self._records.get(disk, IdentityRecord())

    @property
    def _is_same_disk(self) -> bool:
        """Whether the configured disk had the backed-up disk's identity at the backup's time."""
        return self._configured_record.had_seed(self._copy.seed, self._copy.manifest.time_s)

    @cached_property
    def _backed_up_disk_order(self) -> Order | None:
        """Whether the backed-up disk was in use before or after the configured disk was created.

        The order matters only if the configured disk was created empty, and the backed-up disk is
        a lookalike of it: another disk with its name and path, or its file. Otherwise, it is None.
        """
        if not self._configured_record.began_empty or self._is_same_disk:
            return None
        backup = self._copy.backup
        # Include the destination's other backups, because their order may reveal a wrong clock.
        in_destination = all_backups([backup.path.parent], []).backups
        other_backups = [other for other in in_destination if other.path != backup.path]
        catalog = Catalog([backup, *other_backups], self._records)
        orders_by_seed = catalog.orders(
            self._configured_name, self._configured_settings.path, self._configured_record
        )
        return orders_by_seed.get(self._copy.seed)

    @property
    def is_of_earlier_disk(self) -> bool:
        """Whether the configured disk was created empty in place of the backed-up disk."""
        return self._backed_up_disk_order is Order.EARLIER

    @property
    def may_be_of_later_disk(self) -> bool:
        """Whether the backed-up disk may be a blank one that stood in for the configured disk."""
        return self._backed_up_disk_order in (Order.LATER, Order.UNKNOWN)

    def adoption(self, *, is_new_image: bool) -> Adoption | None:
        """Return why the configured disk takes the backed-up disk's identity, if it does."""
        if is_new_image and yields_identity(self._configured_name, self._records, self._copy):
            return Adoption.NEVER_SERVED
        if self._is_specified and not self._force and self.is_of_earlier_disk:
            return Adoption.BEGAN_EMPTY
        return None

    def why_foreign(self, configured_seed: str | None) -> str | None:
        """Return a message if the copy seems to be of a different disk than the configured one.

        Returns None if the identities match or are unknown, or if the user has specified a backup
        of the disk that the configured one was created empty to replace.
        """
        copy = self._copy
        if configured_seed is None or copy.seed in (None, configured_seed):
            return None
        if self._is_same_disk or self.adoption(is_new_image=False):
            return None
        return (
            f'{copy.backup.path}: its disk "{copy.disk}" has another WWN, so it may be another'
            f" disk or from another server (config {copy.manifest.config} on"
            f" {copy.manifest.host})"
        )

    def require_accepted(self, configured_seed: str | None, as_copy: str = "--as-copy") -> None:
        """Raise ExpectedError if the copy may not overwrite the disk (see the module's table).

        `as_copy` is how the front end offers to restore a separate disk.
        """
        why_foreign = self.why_foreign(configured_seed)
        if why_foreign is None or self._force:
            return
        copy = self._copy
        if self.may_be_of_later_disk:
            raise ExpectedError(
                f'{copy.backup.path}: its disk "{copy.disk}" has another WWN, and may be a blank'
                " disk that was served while a drive was not mounted. To check it, restore it as a"
                f" separate disk, with {as_copy}"
            )
        if self.is_of_earlier_disk:
            raise ExpectedError(
                f'disk "{self._configured_name}" was created empty, and has no copy here, but an'
                " earlier disk with its name and path has. To restore that, specify"
                f" {copy.backup.path}"
            )
        raise ExpectedError(
            f"{why_foreign}. {LOST_STATE}. Otherwise, use --force to restore only the data, or"
            " specify only this disk, with --name, to add it as a separate one"
        )

    def describe_former_identity(self) -> str:
        """Describe the serial number and WWN that the disk gets by adopting the copy's identity."""
        backed_up_record = self._copy.backup.records[self._copy.disk]
        identity = identity_of(self._configured_name, backed_up_record, self._configured_settings)
        return f"its former serial number {identity.serial} and WWN {identity.logical_unit_name}"
