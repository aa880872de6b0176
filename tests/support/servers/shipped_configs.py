"""The sample configs."""

from tests.support.servers.server import ROOT


def shipped_config(name):
    return (ROOT / "configs" / name).read_text(encoding="utf-8")
