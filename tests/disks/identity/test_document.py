"""The identities document keeps its stored form, whichever release wrote it."""

from contextlib import closing

import pytest

from pyiscsi_target.disks.identity.document import (
    DOCUMENT,
    IdentityRecord,
    changing_records,
    load_records,
    records_in,
)
from pyiscsi_target.state.store import StateError, StateStore

FIRST_VERSION = {"seed": "3e00000000000001", "vendor": "v", "product": "p", "serial": "s"}
LATER_VERSION = FIRST_VERSION | {
    "format": "raw",
    "size_bytes": None,
    "image": {"path": "/a.img", "device": None, "future": [1]},
    "detached": {"time_s": 1.5, "modified_ns": 2**62 + 1, "future": None},
    "future": {"a": 1},
}


@pytest.fixture
def store(tmp_path):
    with closing(StateStore(tmp_path)) as opened:
        yield opened


def test_change_keeps_absent_null_and_unknown_keys(store):
    store.save(DOCUMENT, {"disks": {"old": FIRST_VERSION, "new": LATER_VERSION}})
    with changing_records(store) as records:
        records["new"] |= IdentityRecord(created=True)
    expected = {"old": FIRST_VERSION, "new": LATER_VERSION | {"created": True}}
    assert store.load(DOCUMENT) == {"disks": expected}


def test_absent_format_means_served_and_null_means_never_served():
    records = records_in({"disks": {"old": FIRST_VERSION, "new": FIRST_VERSION | {"format": None}}})
    assert (records["old"].was_served, records["old"].is_from_first_version) == (True, True)
    assert (records["new"].was_served, records["new"].is_from_first_version) == (False, False)


def test_invalid_record_is_an_error_in_the_state_and_skipped_in_a_backup(store):
    document = {"disks": {"good": FIRST_VERSION, "bad": {"image": 5}}}
    assert [*records_in(document)] == ["good"]
    store.save(DOCUMENT, document)
    with pytest.raises(StateError, match=r'"bad".*image'):
        load_records(store)
