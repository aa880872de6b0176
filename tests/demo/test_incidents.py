"""The incidents that a seed generates."""

from pyiscsi_target.demo.incidents import CLASSIC_SEED, Incident, plan


def test_seed_gives_the_same_incidents_in_every_version():
    """Users record seeds, and the default scenario must start with a failover."""
    assert plan(CLASSIC_SEED) == [Incident("power", "A", 1.0)]
    assert plan(6) == [
        Incident("power", "B", 1.5),
        Incident("power", "A", 1.0),
        Incident("slow", "B", 2.0),
    ]
