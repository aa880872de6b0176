"""Reads and changes the WCE bit of LUN 0, as a host does."""

from pyiscsi_target.client import Session


async def set_write_cache(host: Session, enabled: bool, *, save: bool = False) -> int:
    """Send MODE SELECT(6), and return its status."""
    await host.ready(0)
    parameters = bytes(4) + bytes((0x08, 0x12, enabled << 2)) + bytes(17)
    cdb = bytes((0x15, 0x10 | save, 0, 0, len(parameters), 0))
    return (await host.execute(0, cdb, data_out=parameters)).status


async def has_write_cache(host: Session) -> bool:
    await host.ready(0)
    result = await host.execute(0, bytes((0x1A, 0x08, 0x08, 0, 24, 0)), read_length=24)
    assert result.status == 0
    return bool(result.data[6] & 0x04)
