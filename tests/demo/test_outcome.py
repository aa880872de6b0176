"""The summary of a simulation."""

import re
from dataclasses import replace
from typing import get_args

import pytest

from pyiscsi_target.demo.incidents import IncidentType
from pyiscsi_target.demo.outcome import Kept, Outcome, Takeover, paragraphs, summary

TAKEOVER = Takeover(
    old="A",
    new="B",
    last_record=15,
    unfinished=True,
    noticed_s=1.1,
    challenge_s=2.1,
    challenged_at_s=9.0,
    first_record=17,
    target_s=0.08,
)


@pytest.mark.parametrize(
    ("gap_s", "parts_s"),
    [(4.0, [1.82, 2.1, 0.08]), (1.0, [0, 0.92, 0.08]), (0.05, [0, 0, 0.05]), (0.0, [0, 0, 0])],
)
def test_parts_add_up_to_the_gap_and_are_never_negative(gap_s, parts_s):
    takeover = replace(TAKEOVER)
    takeover.set_gap(gap_s)
    found_s = [takeover.noticed_s, takeover.challenge_s, takeover.target_s]
    assert found_s == pytest.approx(parts_s)
    assert min(found_s) >= 0


@pytest.mark.parametrize("arrived", [True, False])
def test_summary_of_a_takeover_shows_the_gap_and_its_phases(arrived):
    takeover = replace(TAKEOVER, first_record=17 if arrived else 16)
    lines = summary(Outcome([takeover], 32))
    assert lines[0] == "Failover: 3.3 s without writes, from node A to node B"
    assert [line.split()[0] for line in lines[1:4]] == ["1.10", "2.10", "0.08"]
    assert lines[4].startswith("Record 16 reached the disk just before") is arrived
    assert lines[5:] == [
        "After the takeover, node A tried to write. The disk rejected the write.",
        "All 32 records are on the disk, unchanged.",
    ]
    assert max(map(len, lines)) <= 80


def test_summary_lists_incidents_in_which_the_owner_kept_the_disk():
    kept: list[Takeover | Kept] = [Kept(type, "B", "A") for type in get_args(IncidentType)]
    assert summary(Outcome(kept, 9)) == [
        "Node A lost power. Node B continued writing.",
        "The network was partitioned. Node B defended and kept the disk.",
        "The disk was slow. Node B remained the owner.",
        "All 9 records are on the disk, unchanged.",
    ]


def test_web_ui_gets_one_paragraph_for_each_incident():
    failover, kept, total = paragraphs(Outcome([TAKEOVER, Kept("slow", "B", "A")], 32))
    assert re.findall(r"[\d.]+(?= s)", failover) == ["3.3", "1.1", "2.1", "0.08"]
    assert "node B took over" in failover
    assert [kept, total] == summary(Outcome([Kept("slow", "B", "A")], 32))


def test_summary_of_a_long_run_counts_what_is_no_longer_kept():
    outcome = Outcome([TAKEOVER] * 2, 900, omitted_results=5, retired_records=128)
    heading, _, _, total = paragraphs(outcome)
    assert re.findall(r"\d+", heading + total) == ["2", "7", "900", "128"]
