"""Keeps `held_by_denied` importable for the web process of an earlier release.

That process keeps running after the package has been upgraded, and imports this module when it
denies an initiator.
"""

from .alerts.reservations import held_by_denied

__all__ = ["held_by_denied"]
