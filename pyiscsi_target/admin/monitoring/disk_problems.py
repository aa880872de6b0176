"""What the web process of an earlier release imports from here when it denies an initiator.

Such a process keeps running after the package has been upgraded.
"""

from .alerts.reservations import held_by_denied

__all__ = ["held_by_denied"]
