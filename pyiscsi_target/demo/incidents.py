"""The failures to simulate. They are generated from a seed, so that a run can be repeated."""

from dataclasses import dataclass
from random import Random
from typing import Literal, get_args

CLASSIC_SEED = 15  # a single failure: the owner loses power
SEED_MAXIMUM = 9999  # short enough to read aloud


IncidentType = Literal["power", "network", "slow"]
"""The kind of failure."""


@dataclass(frozen=True, slots=True)
class Incident:
    """A failure that occurs after both nodes have been healthy for some time.

    - `node`: the node that loses power; the other kinds of failure affect both nodes
    - `wait`: the delay before the failure, as a multiple of `Timing.lead_s`
    """

    type: IncidentType
    node: str
    wait: float = 0.0


def plan(seed: int) -> list[Incident]:
    """Generate the incidents for a seed."""
    rng = Random(seed)
    return [
        Incident(rng.choice(get_args(IncidentType)), rng.choice("AB"), rng.choice((1.0, 1.5, 2.0)))
        for _ in range(rng.randint(1, 3))
    ]
