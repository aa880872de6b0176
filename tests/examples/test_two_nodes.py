"""The example in docs/how-to/python-api.md works as described."""

import runpy

from tests.support.servers.live import config_of, serving
from tests.support.servers.server import ROOT, TARGET

EXAMPLE = ROOT / "examples" / "two_nodes.py"


async def test_example_runs_twice_and_prints_the_documented_lines(tmp_path, capsys):
    main = runpy.run_path(str(EXAMPLE))["main"]
    async with serving(config_of(tmp_path), tmp_path) as live:
        host, port = live.address()
        for _ in range(2):  # it restores the disk's reservations
            await main(f"iscsi://{host}:{port}/{TARGET}")
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "b, not registered: WRITE(16) to LUN 0: RESERVATION CONFLICT"
    assert lines[1].startswith("b is the holder: HeldReservation(")
    assert "key=11, type=5" in lines[1]
    assert lines[2].startswith("a, unit attentions: [")
    assert len(lines) == 6
