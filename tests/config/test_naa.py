"""The `naa` key: WWNs from other targets, in the forms that users copy."""

import pytest

from pyiscsi_target.config.load import ConfigError, load_config
from pyiscsi_target.disks.identity.identities import identities_of
from pyiscsi_target.state.store import StateStore
from tests.support.servers.live import MIB, config_of, serving

NAA = "6001405f2a3b4c5d6e7f8091a2b3c4d5"


def write(folder, *names):
    path = folder / "config.toml"
    tables = (f'[disks.d{i}]\npath = "{i}.img"\nnaa = "{name}"\n' for i, name in enumerate(names))
    path.write_text("".join(tables))
    return path


def test_configured_naa_becomes_the_disks_wwn(tmp_path):
    config = load_config(write(tmp_path, f"wwn-0x{NAA}", "naa.5001405F2A3B4C5D"))
    store = StateStore(tmp_path / "state")
    names = [one.naa.hex() for one in identities_of(config.disks, store).values()]
    store.close()
    assert names == [NAA, "5001405f2a3b4c5d"]


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ([NAA, f"naa.{NAA.upper()}"], "disks.d1.naa: is also the WWN of disk"),
        ([NAA[1:]], "disks.d0.naa: has the unknown type 0"),
        ([NAA[:16]], "names that begin with 6 have 32"),
    ],
)
def test_invalid_or_duplicate_naa_is_rejected(tmp_path, names, message):
    with pytest.raises(ConfigError) as refused:
        load_config(write(tmp_path, *names))
    assert message in str(refused.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "designators"),
    [
        ({"eui64": "23766663562363837"}, {2: b"7ff5b687"}),
        ({"t10_id": "FREEBSD MYDEVID   0"}, {1: b"FREEBSD MYDEVID   0"}),
    ],
)
async def test_no_generated_designator_outranks_a_migrated_one(tmp_path, keys, designators):
    disks = {
        "old": {"path": "ram:", "size": MIB, **keys},
        "other": {"path": "ram:", "size": MIB, "t10_id": "FREEBSD MYDEVID   1"},
    }
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        page = (await peer.command(bytes((0x12, 1, 0x83, 4, 0, 0)), read_bytes=1024)).data[4:]
    found = {}
    while page:
        if not page[1] & 0x30:  # of the logical unit
            found[page[1] & 0x0F] = page[4 : 4 + page[3]]
        page = page[4 + page[3] :]
    assert found == {1: found[1], **designators}
