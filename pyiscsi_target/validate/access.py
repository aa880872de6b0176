"""The commands that an unregistered node may and may not send under a type 5 reservation.

Every command here is harmless even if the target wrongly accepts it: it either transfers no data
or, if the user allows writes, rewrites the scratch block with its current contents.
"""

from collections.abc import Iterable

from ..client import Result, Status, cdbs
from ..client.reservations import READ_KEYS, READ_RESERVATION
from . import requests
from .cluster import Cluster
from .nodes import Nexus
from .requests import Request, is_illegal_request

# These commands conflict with a reservation but do not change data. A target may reject them as
# unsupported before it checks the reservation.
CONTROLLING = (requests.SYNCHRONIZE_CACHE, requests.MODE_SELECT_6_NOTHING)


def harmless_write(cluster: Cluster) -> Request:
    """Build a WRITE that changes nothing, even if the target accepts it.

    Its transfer length is zero, which is valid (SBC-4, WRITE(10)). If the user allows writes, it
    carries the current contents of the first scratch block instead.
    """
    block_size = cluster.disk.block_size
    data = (cluster.scratch_before or b"")[:block_size]
    return requests.write(cluster.disk.scratch_lba, data, block_size)


def allowed(cluster: Cluster) -> list[Request]:
    """Return the commands that an unregistered node may send.

    See SPC-5 tables 71 and 72 and SBC-4 table 15, column Write Exclusive - Registrants Only.
    """
    reservations = {READ_KEYS: "READ KEYS", READ_RESERVATION: "READ RESERVATION"}
    return [
        requests.TEST_UNIT_READY,
        requests.inquiry(),
        requests.inquiry(0x83),
        requests.report_luns(256),
        requests.READ_CAPACITY_10,
        requests.READ_CAPACITY_16,
        requests.read(cluster.disk.scratch_lba, 1, cluster.disk.block_size),
        *(
            Request(name, cdbs.persistent_reserve_in(action, 256), read_length=256)
            for action, name in reservations.items()
        ),
    ]


def writing(cluster: Cluster) -> list[Request]:
    """Return the write commands that the disk supports, all of which must conflict."""
    return [harmless_write(cluster), *([requests.unmap()] if cluster.disk.thin else [])]


async def wrongly_refused(cluster: Cluster, nexus: Nexus) -> list[str]:
    """Send every allowed command, and describe those that the target rejects."""
    results = [(request, await nexus.send(request)) for request in allowed(cluster)]
    return [f"{request.name}: {result}" for request, result in results if not result.good]


async def wrongly_accepted(nexus: Nexus, tried: Iterable[Request]) -> list[str]:
    """Send commands that must conflict, and describe those that do not."""
    wrong: list[str] = []
    for request in tried:
        result = await nexus.send(request)
        is_unknown = request in CONTROLLING and is_illegal_request(result)
        if not is_conflict(result) and not is_unknown:
            wrong.append(f"{request.name}: {result}")
    return wrong


def is_conflict(result: Result) -> bool:
    """Whether the command ended in RESERVATION CONFLICT."""
    return result.status == Status.RESERVATION_CONFLICT
