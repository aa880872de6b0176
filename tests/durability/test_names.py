"""The check itself reports each kind of missing sync."""

import subprocess

import pytest

from tests.durability.names import checking_syncs


def check(directory, script):
    (directory / "old.img").touch()
    with checking_syncs(directory) as operation, operation("script"):
        subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


@pytest.mark.parametrize(
    ("script", "violation"),
    [
        ("echo >old.img; sync .", "data of /old.img is not synced"),
        ("echo >a; sync a", "name of /a is not synced"),
        ("rm old.img", "name of /old.img is not synced"),
        ("mkdir $PWD/d; sync d", "name of /d is not synced"),
        ("echo >a; mv a b; sync b .", "/b is published before the data of /a"),
        ("mkdir $PWD/d; touch d/a; mv d e; sync e .", "/e is published before the name of /d/a"),
        ("touch old.restoring; echo >old.img; sync old.img .", "before the name of /old.restoring"),
    ],
)
def test_missing_sync_is_reported(tmp_path, script, violation):
    with pytest.raises(AssertionError, match=violation):
        check(tmp_path, script)
