"""The free space of pools, as Ceph 16.2 reports it."""

from unittest.mock import Mock

from pyiscsi_target.storage.ceph import pool_space
from pyiscsi_target.storage.ceph.pool_space import PoolSpace, available_in

REPORT = b"""
{"stats":{"total_bytes":4294967296,"total_avail_bytes":4179622514},
 "pools":[{"name":"rbd","id":1,"stats":{"stored":115288062,"max_avail":3964873472}},
          {"name":"small","id":7,"stats":{"stored":0,"max_avail":1024}}]}"""
QUOTAS = b"""
{"stats":{"total_bytes":4294967296},
 "pools":[{"id":1,"stats":{"stored":600,"objects":3,"max_avail":9000000,"quota_objects":0,"quota_bytes":1000}},
          {"id":2,"stats":{"stored":600,"objects":3,"max_avail":9000000,"quota_objects":4,"quota_bytes":0}},
          {"id":3,"stats":{"stored":600,"objects":3,"max_avail":9000000,"quota_objects":0,"quota_bytes":500}},
          {"id":4,"stats":{"stored":600,"objects":3,"max_avail":9000000,"quota_objects":9,"quota_bytes":0}}]}"""
WITHOUT_MANAGER = b'{"stats":{"total_bytes":0,"total_avail_bytes":0},"pools":[]}'


def test_pool_statistics_are_cached_for_all_disks(monkeypatch):
    ask, now = Mock(return_value=REPORT), Mock(return_value=100.0)
    monkeypatch.setattr(pool_space, "monotonic", now)
    space = PoolSpace(ask)
    assert [space.available_bytes(pool) for pool in (1, 7, 8)] == [3964873472, 1024, None]
    ask.assert_called_once()
    ask.return_value, now.return_value = WITHOUT_MANAGER, 200.0
    assert space.available_bytes(1) is None


def test_quotas_limit_the_available_space():
    """This covers byte quotas, object quotas, and a pool that exceeds a new quota."""
    assert available_in(QUOTAS) == {1: 400, 2: 4 << 20, 3: 0, 4: 9_000_000}
