"""The warnings of `disk resize`."""

import pytest

from tests.support.frontends.commands import succeeds


@pytest.mark.parametrize(("name", "warns"), [("data.vhd", True), ("data.vhdx", False)])
async def test_expanding_a_vhd_with_a_snapshot_warns_about_hyper_v(tmp_path, name, warns):
    image = tmp_path / name
    await succeeds("disk", "create", image, "--size", "4MiB")
    assert "Hyper-V" not in (await succeeds("disk", "resize", image, "6MiB")).stderr
    await succeeds("disk", "snapshot", "one", image)
    for options in (["--dry-run"], []):
        result = await succeeds("disk", "resize", image, "8MiB", *options)
        assert ("Hyper-V" in result.stderr) == warns
