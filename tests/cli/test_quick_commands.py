"""The commands that scripts run most often import only what they need."""

import json
import sys

from tests.support.servers.server import Setup, serving
from tests.support.system.process import run_tool

# Each command, and the modules that neither it nor the commands before it may import.
NOT_IMPORTED = {
    "status": (),
    "target list": (),
    "initiator list": ("crc32c", ".storage.vhd", ".storage.vhdx", ".storage.file.engine"),
    "disk list": (
        *("construct", ".admin.actions.action", ".admin.handlers", ".backup", ".scsi.commands"),
        ".admin.monitoring",
    ),
    "disk snapshot first data": (
        *("cryptography", "fastapi", "prometheus_client", ".client", ".validate", ".admin.jobs"),
        *(".admin.actions.all", ".admin.actions.backups", ".admin.actions.targets"),
        ".cli.disk.images",
    ),
}
PROGRAM = """
import json, sys
from pyiscsi_target.cli import main

for command in sys.argv[2:]:
    main([*command.split(), "--config", sys.argv[1], "--json"], standalone_mode=False)
    modules = [name.removeprefix("pyiscsi_target") for name in sys.modules]
    print(json.dumps(modules), file=sys.stderr)
"""


def test_commands_do_not_import_what_only_others_need(tmp_path):
    with serving(Setup({"data": {"path": "data.vhdx", "size": "8MiB"}}), tmp_path):
        output = run_tool([sys.executable, "-c", PROGRAM, tmp_path / "config.toml", *NOT_IMPORTED])
    assert '"targets"' in output.stdout
    imported = map(json.loads, output.stderr.splitlines())
    for (command, unwanted), modules in zip(NOT_IMPORTED.items(), imported, strict=True):
        assert ".cli" in modules
        assert set(unwanted) & set(modules) == set(), command
