"""A service that plants links gets no root command to read, change or give away root's files."""

import os
from contextlib import nullcontext

import pytest

from pyiscsi_target.linux.debian_service import CONFIG, STATE_DIR, UNIT
from tests.privileges.commands import BACKUPS, Line, all_commands, furnish, lines_of
from tests.privileges.markers import ATTACKS, ATTACKS_ON_ARGUMENTS, MARKERS, attacked
from tests.privileges.sandbox import DRIVES, in_sandbox

pytestmark = pytest.mark.timeout(3600)


def run(sandbox, line, *, is_running, attack=None):
    """Run a command on the saved drives. Returns its result, and the touched markers."""
    sandbox.drives.restore()
    with (
        sandbox.service() if is_running else nullcontext(),
        attacked(sandbox, attack) if attack else nullcontext(list) as touched,
    ):
        result = sandbox.run(line.text, status=None, stdin=line.stdin, until=line.until)
        return result, touched()


def layout(sandbox):
    """Return the names and inodes of the files on the drives, other than the state and markers."""
    found = {}
    for drive in DRIVES:
        for directory, subdirectories, names in os.walk(sandbox.drives.stored(drive)):
            subdirectories[:] = set(subdirectories) - {STATE_DIR.name, MARKERS.name}
            found |= {(directory, name): os.lstat(f"{directory}/{name}").st_ino for name in names}
    return found


def every_line():
    return [line for name in all_commands() for line in lines_of(name)]


@pytest.mark.slow
@in_sandbox
def test_markers_are_touched_only_without_the_unit_that_names_the_account(sandbox):
    furnish(sandbox)
    sandbox.drives.save()
    backup = Line(f"backup {CONFIG} {BACKUPS} --keep 1")
    snapshot = Line(f"disk snapshot {CONFIG} new data")
    cases = [
        (backup, "symbolic links as locks", True),
        (backup, "symbolic links as images", False),
        (backup, "hard links as backup images", False),
        (backup, "paths in the config", False),
        (snapshot, "symbolic links as directories", False),
        (snapshot, "hard links as images", False),
        (Line("disk attach /srv/iscsi/spare.vhdx"), "hard links as images", True),
        (Line("disk attach /srv/iscsi/spare.vhdx --dry-run"), "symbolic links as images", False),
        (Line("disk convert /srv/iscsi/child.vhdx out.img"), "hard links as parents", False),
        (Line(f"restore {BACKUPS} new --as-copy"), "symbolic links as manifests", False),
        (Line("report"), "hard links as the config", False),
    ]
    for line, attack, is_running in cases:
        _, touched = run(sandbox, line, is_running=is_running, attack=attack)
        assert not touched, (line, attack, touched)
    result, _ = run(sandbox, backup, is_running=False, attack="symbolic links as locks")
    assert "has created the link" in result.output  # and suggests no command that grants its target
    UNIT.unlink()
    for line, attack, _ in cases[1:6]:
        _, touched = run(sandbox, line, is_running=False, attack=attack)
        assert touched, (line, attack)


@pytest.mark.exhaustive
@in_sandbox
def test_every_command_works_for_the_service(sandbox):
    """Otherwise a command would pass the next test only because of its arguments."""
    furnish(sandbox)
    sandbox.drives.save()
    problems = []
    for line in every_line():
        results = [run(sandbox, line, is_running=state)[0] for state in (True, False)]
        is_broken = any("Traceback" in one.output or "Usage:" in one.output for one in results)
        works = any(one.status == 0 for one in results)
        prints_help = "--help" in line.text or line.text.startswith("help ")
        if (is_broken and not prints_help) or not (works or line.fails):
            problems.append(f"{line.text}: {results}")
    assert not problems, "\n".join(problems)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
@pytest.mark.parametrize("attack", ATTACKS + ATTACKS_ON_ARGUMENTS)
@in_sandbox
def test_no_command_touches_a_marker(sandbox, attack, is_running):
    furnish(sandbox)
    sandbox.drives.save()
    lines = [line for line in every_line() if attack in ATTACKS or "/srv" in line.text]
    while lines:
        sandbox.drives.restore()
        with (
            sandbox.service() if is_running else nullcontext(),
            attacked(sandbox, attack) as touched,
        ):
            before = layout(sandbox)
            while lines and layout(sandbox) == before:  # most commands fail or change nothing
                line = lines.pop()
                sandbox.run(line.text, status=None, stdin=line.stdin, until=line.until)
                markers = touched()
                assert not markers, (line, markers)
                if line.text == "stop ":
                    break
