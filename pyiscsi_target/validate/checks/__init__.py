"""All checks, in execution order."""

from ..check import Check
from . import (
    arbitration,
    cleanup,
    connection,
    data,
    device,
    identity,
    preemption,
    provisioning,
    registration,
    reservations,
    survival,
)

AREAS = (
    connection.area,
    identity.area,
    device.area,
    registration.area,
    reservations.area,
    preemption.area,
    survival.area,
    arbitration.area,
    data.area,
    provisioning.area,
    cleanup.area,
)
CHECKS: tuple[Check, ...] = tuple(check for area in AREAS for check in area.checks)
