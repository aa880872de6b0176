"""The initiator: its name, ISID, credentials and login parameters."""

import secrets
from dataclasses import dataclass, field, replace

from ..iscsi.chap import Credentials
from ..iscsi.initiator.login import InitiatorSettings
from ..iscsi.keys import CRC32C, NONE, Limits
from ..scsi import transport_ids

DEFAULT_NAME = "iqn.2026-11.org.pyiscsi-target:client"
ISID_LENGTH = 6  # bytes (RFC 7143 section 11.12.5)
VALIDATOR_ISID = b"\x80VAL"  # the prefix of the cluster validator's ISIDs
_RANDOM_ISID = 0x80  # T=10b: the rest is random


def random_isid() -> bytes:
    """Return a random ISID (RFC 7143 section 11.12.5, T=10b)."""
    return bytes([_RANDOM_ISID]) + secrets.token_bytes(ISID_LENGTH - 1)


@dataclass(frozen=True, slots=True)
class Initiator:
    """An initiator port, which a target identifies by its name and ISID.

    The same name and ISID at the same portal form the same I_T nexus: it keeps its registrations
    when it reconnects, and its new session replaces the old one. Without `isid`, every `Initiator`
    is a new port.

    With `header_digest` or `data_digest`, the login fails unless the target supports CRC32C.
    `limits` holds the other login parameters. `Session.execute` keeps up to `queue_depth` commands
    in flight. Raises ValueError if the ISID is not six bytes long.
    """

    name: str = DEFAULT_NAME
    isid: bytes = field(default_factory=random_isid)
    credentials: Credentials | None = None
    header_digest: bool = False
    data_digest: bool = False
    limits: Limits = field(default_factory=lambda: Limits(header_digest=NONE, data_digest=NONE))
    queue_depth: int = 128

    def __post_init__(self) -> None:
        if len(self.isid) != ISID_LENGTH:
            raise ValueError(f"the ISID has {len(self.isid)} bytes instead of {ISID_LENGTH}")
        if self.queue_depth < 1:
            raise ValueError("queue_depth must be at least 1")

    @property
    def port_name(self) -> str:
        """The SCSI initiator port name, which reservations belong to (RFC 7143 section 4.2.7)."""
        return f"{self.name},i,0x{self.isid.hex()}"

    @property
    def transport_id(self) -> bytes:
        """The TransportID that other nodes use to register this port (SPC-5 clause 7.6.4.6)."""
        return transport_ids.encode(self.port_name)

    def settings(self, target: str | None) -> InitiatorSettings:
        """Return the engine's settings for a login to `target`, or for discovery if it is None."""
        limits = self.limits
        if self.header_digest:
            limits = replace(limits, header_digest=CRC32C)
        if self.data_digest:
            limits = replace(limits, data_digest=CRC32C)
        return InitiatorSettings(
            self.name,
            target,
            self.isid,
            limits=limits,
            credentials=self.credentials,
            strict=False,
        )
