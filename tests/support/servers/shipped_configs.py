"""The sample configs as they are shipped. Users edit the files in `configs` by serving them."""

import subprocess

from tests.support.servers.server import ROOT


def shipped_config(name):
    """Return the committed text of a sample config, or without Git, its released text."""
    command = ["git", "-C", ROOT, "show", f"HEAD:./configs/{name}"]
    try:
        return subprocess.run(command, capture_output=True, check=True, encoding="utf-8").stdout
    except (OSError, subprocess.CalledProcessError):
        return (ROOT / "tests/releases/f119708f/configs" / name).read_text(encoding="utf-8")
