"""The commands that scripts run most often import only what they need."""

import sys

from tests.support.servers.server import Setup, serving
from tests.support.system.process import run_tool

SLOW_TO_IMPORT = (
    *("construct", "crc32c", "cryptography", "fastapi", "prometheus_client"),
    *(f"pyiscsi_target.{name}" for name in ("backup", "client", "validate", "scsi.commands")),
    *(f"pyiscsi_target.storage.{name}" for name in ("vhd", "vhdx", "file.engine")),
    *(f"pyiscsi_target.admin.{name}" for name in ("actions.all", "handlers", "jobs", "monitoring")),
)
PROGRAM = f"""
import sys
from pyiscsi_target.cli import main

for command in (["status"], ["target", "list"], ["initiator", "list"]):
    main([*command, sys.argv[1], "--json"], standalone_mode=False)
    slow = sys.modules.keys() & {SLOW_TO_IMPORT}
    assert not slow, (command, slow)
"""


def test_status_and_lists_import_neither_image_formats_nor_actions(tmp_path):
    with serving(Setup({"data": {"path": "data.vhdx", "size": "8MiB"}}), tmp_path):
        output = run_tool([sys.executable, "-c", PROGRAM, tmp_path / "config.toml"])
    assert '"targets"' in output.stdout
