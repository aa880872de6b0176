"""Copies between stores, as the device server makes them."""

from pyiscsi_target.storage.base import BackingStore
from pyiscsi_target.storage.blocks.content import read_into

PART_BYTES = 1 << 20


async def copy(
    source: BackingStore,
    start: int,
    destination: BackingStore,
    to: int,
    length: int,
    *,
    thin: bool = True,
) -> int:
    """Copy a range. Returns how many bytes had to be read and written."""
    done = passed = 0
    while done < length:
        left = length - done
        copied = await source.copy_to(start + done, left, destination, to + done, thin=thin)
        assert 0 <= copied <= left
        assert copied % 512 == 0
        if not copied:
            data = memoryview(bytearray(min(left, PART_BYTES)))
            await read_into(source, start + done, data)
            if not destination.write_now(to + done, [data]):
                await destination.write(to + done, [data])
            copied = len(data)
            passed += copied
        done += copied
    return passed
