"""A share that is slow, asleep or mounted anew gives the same results as a fast one.

Each story first runs on a fast share. Next to a share that sleeps, a line may instead fail and
change nothing, if repeating it then gives that result.
"""

import os
import re
import secrets
from itertools import count, product
from random import Random

import pytest

from tests.hung_share.facts import comparable, differences, lost_by_job
from tests.hung_share.lab import OTHER
from tests.hung_share.stories import STORIES, lines_of
from tests.hung_share.trial import immediately, trial_in
from tests.support.servers.server import TARGET

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

ATTACH_LOG = f"disk attach SHARE/images/log.vhdx --create --size 2MiB --target {TARGET}"

# A line that starts with "=" only prepares the lab, so the share is fast. At REMOUNT, no disk has
# a file open on the share, because that file would stay on the mount that hangs.
GUARDED = {
    "snapshots of a disk on the share": f"""
        = START
        = {ATTACH_LOG}
        = WRITE one
        = schedule run hourly
        = WRITE two
        disk change-snapshot SCHEDULED data --keep
        disk snapshots
        disk restore SCHEDULED
        disk delete-snapshot SCHEDULED
    """,
    "job with a disk on the share": f"""
        = START
        = {ATTACH_LOG}
        = WRITE one
        = schedule run hourly
        = WRITE two
        schedule run hourly
        check
    """,
    "job with many snapshots on the share": f"""
        = START
        = {ATTACH_LOG}
        {"".join(f"= disk snapshot day{day} log\n" for day in range(6))}
        = WRITE one
        = schedule run hourly
        = WRITE two
        schedule run hourly
        disk snapshots
    """,
    "unattached children": f"""
        = START
        = WRITE one
        = disk snapshot monday data
        = disk create LAB/disks/base.vhdx --size 2MiB
        = disk create LAB/disks/unneeded.vhdx --size 2MiB
        = CHILD SHARE/images/of_base.vhdx LAB/disks/base.vhdx
        = CHILD SHARE/images/of_monday.vhdx LAB/disks/data@monday.vhdx
        = target disable {OTHER}
        REMOUNT
        ! disk create LAB/disks/base.vhdx --size 4MiB --force
        ! disk delete-snapshot monday data
        disk create LAB/disks/unneeded.vhdx --size 4MiB --force
        disk attach SHARE/unused/linked.vhdx --no-target
    """,
    "child among many images": """
        = START
        = IMAGES 20
        = disk create LAB/disks/base.vhdx --size 2MiB
        = CHILD SHARE/images/of_base.vhdx LAB/disks/base.vhdx
        ! disk create LAB/disks/base.vhdx --size 4MiB --force
        disk attach SHARE/images/7.vhdx --no-target
    """,
    "checkpoint at the start": f"""
        = START
        = {ATTACH_LOG}
        = STOP
        = CHILD SHARE/images/log_1.avhdx SHARE/images/log.vhdx
        START
        = WRITE one
    """,
    "recorded child at the start": """
        = START
        = STOP
        = CHILD SHARE/unused/child.vhdx LAB/disks/quorum.vhdx
        = CONFIGURE child SHARE/unused/child.vhdx LAB/disks/quorum.vhdx
        = START
        = STOP
        START
        = WRITE one
    """,
    "checkpoint of a disabled target": f"""
        = START
        = {ATTACH_LOG}
        = target disable {TARGET}
        = target disable {OTHER}
        = CHILD SHARE/images/log_1.avhdx SHARE/images/log.vhdx
        REMOUNT
        ! target enable {TARGET}
        = WRITE one
    """,
}
PREPARATION = f"""
    = START
    = WRITE one
    = target disable {OTHER}
    REMOUNT
    = target enable {OTHER}
"""
ALL = GUARDED | {name: PREPARATION + story for name, story in STORIES.items()}

_NAMES = re.compile(r"\b(?:data|quorum|log|vm|dvd|monday|hourly)\b")  # of disks and snapshots
# A disk must be detachable from a share that is gone. The command then fails after its change.
_STILL_CLOSING = "still waiting for a hung disk"


# Each condition returns the share's response times for a line that makes about `requests` requests.


def high_latency(random, requests):
    delay_s = random.uniform(0.25, 0.35)
    return lambda request, now_s: now_s + delay_s


def queued(random, requests):
    """A drive that serves one request at a time."""
    delay_s, free_s = random.uniform(0.02, 0.05), 0

    def response_s(request, now_s):
        nonlocal free_s
        free_s = max(free_s, now_s) + delay_s
        return free_s

    return response_s


def sleeping(length_s, is_first_to_wait):
    awake_s = None

    def response_s(request, now_s):
        nonlocal awake_s
        if awake_s is None and is_first_to_wait(request):
            awake_s = now_s + length_s
        return awake_s or now_s

    return response_s


def asleep(random, requests):
    """A NAS that takes longer to wake up than the deadline."""
    return sleeping(random.uniform(12, 25), lambda request: True)


def spinning_up(random, requests):
    """A drive of which all but the images' contents is cached. It meets only the long deadlines."""
    waking_s = sleeping(random.uniform(3, 9), lambda request: True)

    def response_s(request, now_s):
        is_cached = request.operation not in ("read", "write") or "vhdx" not in request.path
        return now_s if is_cached else waking_s(request, now_s)

    return response_s


def pausing(random, requests):
    """A share that stops for a while at any request."""
    numbers, first = count(), random.randrange(requests or 1)
    return sleeping(random.uniform(1, 45), lambda request: next(numbers) == first)


def mounted_anew(random, requests):
    return immediately


CONDITIONS = high_latency, queued, asleep, spinning_up, pausing, mounted_anew
MAY_FAIL = asleep, spinning_up, pausing
CASES = [
    (story, condition)
    for story, condition in product(ALL, CONDITIONS)
    if condition is not mounted_anew or "REMOUNT" in ALL[story]
]
IN_CI = [
    *product(("snapshots", "disks", "backups", "server"), (high_latency, asleep, mounted_anew)),
    ("snapshots of a disk on the share", asleep),
    ("job with a disk on the share", high_latency),
    ("unattached children", asleep),
    ("unattached children", mounted_anew),
    ("child among many images", queued),
    ("checkpoint at the start", spinning_up),
    ("recorded child at the start", asleep),
    ("checkpoint of a disabled target", mounted_anew),
]

_on_fast_share = {}


async def outcomes_on_fast_share(tmp_path, story):
    if story not in _on_fast_share:
        outcomes = []
        async with trial_in(tmp_path / "fast") as trial:
            for line in lines_of(ALL[story]):
                outcome = await trial.run(line.removeprefix("= "))
                assert outcome.has_failed == line.startswith("!"), (line, outcome.output)
                outcomes.append(outcome)
        _on_fast_share[story] = outcomes
    return _on_fast_share[story]


def require_equal(expected, found, text):
    if different := differences(expected, found):
        lines = [f"{name}: {new!r}, instead of {old!r}" for name, (old, new) in different.items()]
        pytest.fail("\n".join([text, *lines]))


def require_same(line, outcome, expected):
    text = f"{line}\n{outcome.output}"
    require_equal(comparable(expected.facts), comparable(outcome.facts), text)
    assert outcome.has_failed == expected.has_failed, text
    if not outcome.has_failed:
        assert {*_NAMES.findall(expected.output)} <= {*_NAMES.findall(outcome.output)}, text


def require_harmless_failure(line, outcome, before):
    text = f"{line}\n{outcome.output}"
    if line.startswith("schedule run"):
        assert not lost_by_job(before.facts, outcome.facts), text
    else:
        require_equal(before.facts, outcome.facts, text)
    assert re.search("respond|timed out|unavailable", outcome.output), (
        text
    )  # instead of "no such snapshot"


async def compare(tmp_path, story, condition, seed):
    expectations = await outcomes_on_fast_share(tmp_path, story)
    random, before = Random(f"{story} {seed}"), None
    async with trial_in(tmp_path / "other") as trial:
        for line, expected in zip(lines_of(ALL[story]), expectations, strict=True):
            if line == "REMOUNT" and condition is mounted_anew:
                await trial.mount_anew()
            response_s = (
                immediately if line.startswith("=") else condition(random, expected.requests)
            )
            outcome = await trial.run(line.removeprefix("= "), response_s)
            if condition in MAY_FAIL and _STILL_CLOSING in outcome.output:
                outcome = outcome._replace(has_failed=False)
            if outcome.has_failed and not expected.has_failed and condition in MAY_FAIL:
                require_harmless_failure(line, outcome, before)
                outcome = await trial.run(line.removeprefix("= "))
            require_same(line, outcome, expected)
            before = outcome


@pytest.mark.parametrize(("story", "condition"), IN_CI)
async def test_result_is_that_of_a_fast_share(tmp_path, story, condition):
    await compare(tmp_path, story, condition, seed=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("story", "condition"), CASES)
async def test_result_is_that_of_a_fast_share_with_a_new_seed(tmp_path, story, condition):
    seed = int(os.environ.get("PYISCSI_TEST_SEED") or secrets.randbelow(10**8))
    print(f"To repeat this test, set PYISCSI_TEST_SEED={seed}")
    await compare(tmp_path, story, condition, seed)
