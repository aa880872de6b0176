"""The file that a backup writes, and reads back in a second thread."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

from pyiscsi_target.backup import output_file
from pyiscsi_target.storage.space import SpacePlan
from tests.support.protocol.peer import PATIENCE_S


def test_abandoned_file_stays_open_until_its_read_back_has_ended(tmp_path, monkeypatch):
    """Otherwise that thread could use a descriptor that now belongs to another file."""
    is_closing = threading.Event()
    synced_sizes = []

    class Checker(ThreadPoolExecutor):
        def shutdown(self, *arguments, **options):
            is_closing.set()
            super().shutdown(*arguments, **options)

    def slow_sync(descriptor):
        is_closing.wait(PATIENCE_S)
        synced_sizes.append(os.fstat(descriptor).st_size)

    monkeypatch.setattr(output_file, "ThreadPoolExecutor", Checker)
    monkeypatch.setattr(output_file, "sync_file", slow_sync)
    monkeypatch.setattr(output_file, "_WINDOW_WRITES", 1)
    with output_file.OutputFile(tmp_path / "copy", SpacePlan(tmp_path, "the backup", {})) as file:
        file.write(0, b"data")
    assert synced_sizes == [4]
