"""Short timeouts for the commands that a test makes hang, so that the others have the usual one."""

from collections.abc import Callable

from pyiscsi_target.client import Session

_READ_10 = 0x28


def is_large_read(cdb: bytes) -> bool:
    """Return True for a READ(10) of more than 16 blocks."""
    return cdb[0] == _READ_10 and int.from_bytes(cdb[7:9]) > 16


def shorten_timeout(monkeypatch, hangs: Callable[[bytes], bool]) -> None:
    """Make all sessions give up on a command after 50 ms if `hangs` is true for its CDB."""
    execute = Session.execute

    def execute_impatiently(session, lun, cdb, **options):
        if hangs(cdb):
            options["timeout_s"] = 0.05
        return execute(session, lun, cdb, **options)

    monkeypatch.setattr(Session, "execute", execute_impatiently)
