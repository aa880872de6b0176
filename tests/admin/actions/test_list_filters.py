"""The filters of `target list` and `disk list`."""

import pytest

from tests.support.frontends.commands import result_of
from tests.support.servers.live import config_of

WINDOWS = "iqn.1991-05.com.microsoft"
TARGETS = {
    "iqn.2026-11.a.b:one": {
        "luns": {0: "a", 1: "b"},
        "initiators": [{"name": f"{WINDOWS}:n1.lab", "luns": {0: "b"}}, "192.0.2.0/24"],
    },
    "iqn.2026-11.a.b:two": {"luns": {0: "a"}, "initiators": [f"{WINDOWS}:n2*"]},
}


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(
    ("options", "targets", "disks"),
    [
        (["--initiator=DNSName:N1.lab"], ["one"], ["b"]),
        (["--target=three"], "not_found", "not_found"),
        ([], ["one", "two"], ["a", "b", "c"]),
        (["--target=two"], ["two"], ["a"]),
        (["--disk=b"], ["one"], ["b"]),
        (["--disk=c"], [], ["c"]),
        (["--disk=d"], "not_found", "not_found"),
        (["--target=two", "--disk=b"], [], []),
        (["--initiator=IPAddress:192.0.2.7"], ["one"], ["a", "b"]),
        ([f"--initiator=IQN:{WINDOWS}:n2.lab"], ["two"], ["a"]),
        (["--initiator=IPAddress:198.51.100.1"], [], []),
        (["--initiator=MACAddress:00-15-5D-01-02-03"], "invalid", "invalid"),
    ],
)
async def test_lists_show_only_what_matches(tmp_path, options, targets, disks):
    config_of(tmp_path, disks={name: {"path": f"{name}.img"} for name in "abc"}, targets=TARGETS)
    for group, key, expected in (("target", "display_name", targets), ("disk", "name", disks)):
        found = await result_of(tmp_path / "config.toml", group, "list", *options)
        assert (found.get("error_kind") or [one[key] for one in found[f"{group}s"]]) == expected
