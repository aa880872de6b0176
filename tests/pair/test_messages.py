"""Messages between two gateways during a rolling upgrade.

`OLD_QUESTION` and `OLD_ANSWER` come from release 5ab7e521.
"""

from pyiscsi_target.config.load import load_config
from pyiscsi_target.pair.digests import Difference, Digests
from pyiscsi_target.pair.messages import UNKNOWN, Answer, difference, question
from tests.support.servers.server import toml_document

TARGET = "iqn.2026-11.example.test:disks"
OLD_QUESTION = {
    "version": 2,
    "from": "b",
    "digest": "ff2ddf78eda5e565",
    "passwords": "44136fa355b3678a",
    "password_digests": {},
    "digests": {
        "disks": {
            "disks.data.naa": "a718a7f8f0404cee",
            "disks.data.path": "36c8b4d4f0943755",
            "disks.data.serial": "fb6d895a6fdd8512",
            "gateways.a.portals": "2d9c649a0e78e4de",
            "gateways.b.portals": "4ecd3aac0a964c4e",
            f"targets.{TARGET}.initiators[1].luns.5": "519b3ed503c6a825",
            f"targets.{TARGET}.luns.0": "519b3ed503c6a825",
        },
        "others": {
            "disks.data.max_iops": "0604cd3138feed20",
            "disks.data.max_throughput": "09e61b46bf7dcb6d",
            f"targets.{TARGET}.alias": "cb73c0b07e8ce264",
            f"targets.{TARGET}.initiators[0].address": "9d2accb9fab4abfa",
            f"targets.{TARGET}.initiators[1].max_iops": "ad57366865126e55",
            f"targets.{TARGET}.initiators[1].name": "093a029f9889c266",
        },
    },
}
OLD_ANSWER = {
    "address": "v2:192.0.2.1:0/1",
    "version": 2,
    "sessions": 1,
    "reached": ["iqn.2026-11.example.test:host"],
    "reached_s": [2.5],
    "differs": {"key": "disks.data.path", "is_harmful": True},
    "is_leaving": False,
    "silent": ["iqn.2026-11.example.test:saved"],
}
UNREAD = {"address", "version"}  # no gateway reads these in `pair/messages.py`
ANSWER = Answer(
    1,
    {"iqn.2026-11.example.test:host": 2.5},
    Difference("disks.data.path", is_harmful=True),
    silent=frozenset({"iqn.2026-11.example.test:saved"}),
)


def digests(folder, key=None):
    """Return the digests of the config that produced `OLD_QUESTION`."""
    (folder / "config.toml").write_text(
        toml_document(
            {
                "gateways.a": {"portals": ["127.0.0.2:3260"]},
                "gateways.b": {"portals": ["127.0.0.3:3260"]},
                "disks.data": {
                    "path": "rbd:rbd/data",
                    "size": "1 GiB",
                    "serial": "0001",
                    "naa": "6001405000000000000000000000000a",
                    "max_iops": 500,
                    "max_throughput": "10 MiB/s",
                },
                f'targets."{TARGET}"': {
                    "alias": "shared",
                    "luns": {"0": "data"},
                    "initiators": [
                        "192.0.2.0/24",
                        {
                            "name": "iqn.2026-11.example.test:a*",
                            "max_iops": 100,
                            "luns": {"5": "data"},
                        },
                    ],
                },
            }
        ),
        encoding="utf-8",
    )
    return Digests.of(load_config(folder / "config.toml"), key)


def test_older_standby_with_the_same_config_shows_no_difference(tmp_path):
    own = digests(tmp_path, "00")
    assert difference(OLD_QUESTION, own) is None
    assert {"disks": own.disks, "others": own.others} == OLD_QUESTION["digests"]


def test_messages_keep_the_fields_that_an_older_gateway_needs(tmp_path):
    message = question("b", digests(tmp_path, "00"), in_full=True, hand_over=None)
    for old, new in (OLD_QUESTION, message), (OLD_ANSWER, ANSWER.encode()):
        for field in old.keys() - UNREAD:
            assert new[field] == old[field]


def test_answer_is_decoded_whatever_other_fields_it_has():
    assert Answer.decode(OLD_ANSWER) == ANSWER
    newer = {**OLD_ANSWER, "differs": {**OLD_ANSWER["differs"], "since": 1}, "new": 1}
    assert Answer.decode(newer) == ANSWER


def test_different_chap_secret_is_identified_from_the_full_digests(tmp_path):
    own = Digests({}, {}, {"a.secret_file": "0001"})
    other = Digests({}, {}, {"a.secret_file": "0002"})
    assert difference(question("b", own, in_full=False, hand_over=None), own) is None
    assert difference(question("b", other, in_full=False, hand_over=None), own) is UNKNOWN
    found = difference(question("b", other, in_full=True, hand_over=None), own)
    assert found == Difference("a.secret_file", is_harmful=False)
