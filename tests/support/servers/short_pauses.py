"""A short time limit for pausing the disks of a snapshot."""

from contextlib import asynccontextmanager

from pyiscsi_target.admin.handlers import pause, snapshots


def shorten_pauses(monkeypatch, timeout_s: float) -> None:
    """Shorten `QUIESCE_TIMEOUT_S` only during a pause, because it also limits the earlier steps."""
    quiesced = snapshots.quiesced

    @asynccontextmanager
    async def quiesced_briefly(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(pause, "QUIESCE_TIMEOUT_S", timeout_s)
            async with quiesced(*arguments) as paused:
                yield paused

    monkeypatch.setattr(snapshots, "quiesced", quiesced_briefly)
