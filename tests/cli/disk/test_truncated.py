"""`disk check` and `disk repair --accept-truncation` on images that have lost their end."""

import asyncio
import json
import os
import shutil

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import MIB, content_of

DATA = b"".join(bytes((number + 1,)) * MIB for number in range(4))


def disk(*arguments):
    return CliRunner().invoke(main, ["disk", *map(str, arguments)])


def written_image(path, *, is_killed=False):
    """Create an image whose blocks are in the file in reverse order."""

    async def write(source):
        async with open_image(source, read_only=False) as image:
            for at in reversed(range(0, len(DATA), MIB)):
                await image.write(at, [DATA[at : at + MIB]], durable=True)
            if is_killed:
                shutil.copyfile(source, path)

    source = path.with_stem("source") if is_killed else path
    assert disk("create", source, "--size", len(DATA), "--block-size", MIB).exit_code == 0
    asyncio.run(write(source))
    return path


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("name", "is_killed"), [("a.vhdx", 0), ("a.vhdx", 1), ("a.vhd", 0)])
def test_a_truncated_image_opens_only_after_its_loss_is_accepted(tmp_path, name, is_killed):
    image = written_image(tmp_path / name, is_killed=is_killed)
    os.truncate(image, image.read_bytes().index(DATA[MIB : 2 * MIB]) + MIB // 2)
    truncated = image.read_bytes()
    for command in ("check", "repair"):
        result = disk(command, image)
        assert result.exit_code == 1
        assert "--accept-truncation" in result.output
    assert image.read_bytes() == truncated

    result = disk("repair", image, "--accept-truncation", "--json")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["missing"] == [
        {"offset_bytes": 0, "length_bytes": MIB},
        {"offset_bytes": 3 * MIB // 2, "length_bytes": MIB // 2},
    ]
    assert content_of(image) == bytes(MIB) + b"\2" * (MIB // 2) + bytes(MIB // 2) + DATA[2 * MIB :]


def test_an_image_that_has_lost_its_tables_cannot_be_accepted(tmp_path):
    image = written_image(tmp_path / "a.vhdx")
    os.truncate(image, image.stat().st_size - len(DATA) - MIB)
    truncated = image.read_bytes()
    result = disk("repair", image, "--accept-truncation")
    assert result.exit_code == 1
    assert "--accept-truncation" not in result.output
    assert image.read_bytes() == truncated


@pytest.mark.slow
def test_accepting_a_truncation_does_not_change_an_intact_image(tmp_path):
    image = written_image(tmp_path / "a.vhdx")
    intact = image.read_bytes()
    assert disk("repair", image, "--accept-truncation").exit_code == 0
    assert image.read_bytes() == intact
