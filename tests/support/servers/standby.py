"""Try to open an image until that succeeds, like a server on another node.

`python -m tests.support.servers.standby IMAGE` prints "waiting" after the first failure, and in the
end "has it:" with the first bytes of the disk.
"""

import asyncio
import sys
from pathlib import Path

from pyiscsi_target.storage.base import BackingStore, StorageError, StorageFault
from pyiscsi_target.storage.open import open_image


def _wait_for(image: Path) -> BackingStore:
    has_reported = False
    while True:
        try:
            return open_image(image, read_only=False)
        except StorageError as error:
            if error.fault is not StorageFault.BUSY:
                raise
        if not has_reported:
            print("waiting", file=sys.stderr, flush=True)
            has_reported = True


async def _main(image: Path) -> None:
    disk = _wait_for(image)
    into = bytearray(512)
    await disk.read(0, memoryview(into))
    print(f"has it: {into.rstrip(bytes(1)).decode()}", file=sys.stderr, flush=True)
    await disk.close()


if __name__ == "__main__":
    asyncio.run(_main(Path(sys.argv[1])))
