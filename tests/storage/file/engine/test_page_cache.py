"""Which reads bypass a simulated page cache."""

import random

from pyiscsi_target.storage.file.engine.page_cache import CachePolicy


def simulate(blocks, reads, depth):
    """Read random blocks. Returns the number of direct reads, and of cached blocks."""
    policy, cached, source, direct = CachePolicy(), set(), random.Random(1), 0
    for _ in range(reads):
        block = source.randrange(blocks)
        if policy.bypasses:
            policy.count_bypass()
            direct += 1
        elif block in cached:
            policy.hits += 1
        else:
            policy.count_miss(depth)
            cached.add(block)
    return direct, len(cached)


def test_a_disk_much_larger_than_the_cache_is_mostly_read_directly():
    direct, _ = simulate(blocks=10**9, reads=10_000, depth=32)
    assert direct > 7_000


def test_a_working_set_is_cached_almost_as_fast_as_without_direct_reads():
    direct, cached = simulate(blocks=5_000, reads=30_000, depth=32)
    assert 0 < direct < 2_500
    assert cached > 4_950


def test_a_shallow_queue_always_fills_the_cache():
    assert simulate(blocks=10**9, reads=1_000, depth=1) == (0, 1_000)
