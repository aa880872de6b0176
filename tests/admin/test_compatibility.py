"""Commands of this version, while the server of an earlier release is still running."""

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.releases.sources import server_of, source_of
from tests.support.servers.live import MIB, config_of

NODE = "iqn.2026-11.example.test:node"


@pytest.mark.slow
@pytest.mark.parametrize("release", ["e1dec89", "651490b", "c9a2225"])
def test_an_old_server_never_performs_a_dry_run(tmp_path, monkeypatch, release):
    source, directory = source_of(release), tmp_path / "served"
    directory.mkdir()
    monkeypatch.chdir(directory)
    config_of(directory, server={"web": False}, disks={"d": {"path": "d.img", "size": MIB}})

    def run(words):
        return CliRunner().invoke(main, words.split(), catch_exceptions=False)

    def files():
        return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}

    with server_of(source, directory) as server:
        server.wait_for_line(r"event=ready\b")
        assert run("disk snapshot a d").exit_code == 0
        with open("d.img", "r+b") as image:
            image.write(b"written after the snapshot")
        before = files()
        for words in (
            "disk restore a d",
            "disk snapshot b d",
            "disk delete-snapshot a d",
            "disk resize d 2M",
            "disk add e 1M",
            "allow 192.0.2.1",
        ):
            result = run(f"{words} --dry-run")
            assert result.exit_code == (release == "e1dec89"), result.output
            assert ("Restart the server" in result.stderr) == (release == "e1dec89")
            assert files() == before
        purge = run(f"reservations --purge {NODE} --dry-run")
        assert ("Restart the server" in purge.stderr) == (release == "e1dec89")
        for words in ("target disable disks", f"initiator dismiss {NODE}", "disk clone d copy"):
            assert "Restart the server" in run(words).stderr
        for words in (
            "disk resize d 2M",
            "disk add e 1M",
            "allow 192.0.2.1",
            "target secret",
            "target list",
            "disk list",
            "initiator list",
        ):
            result = run(words)
            assert result.exit_code == 0, result.output
        assert server.stop() == 0
