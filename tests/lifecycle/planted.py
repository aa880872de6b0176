"""Plant each bug of planted.toml in turn, in a clone of HEAD, and print the seed that notices.

The exit status is 1 unless each bug is caught by a seed that passes without it. This needs root.
"""

import argparse
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

from scripts.deletion import temporary_directory

ROOT = Path(__file__).resolve().parents[2]
STEPS = 20  # for the fixed seeds, whose lives CI keeps short


class Bug(NamedTuple):
    file: str
    correct: str
    wrong: str
    seed: int


class Failure(NamedTuple):
    seed: str
    rule: str


_TABLES = tomllib.loads(Path(__file__).with_name("planted.toml").read_text())
BUGS = {name: Bug(**table) for name, table in _TABLES.items()}


def first_failure(clone: Path, arguments: list[str]) -> Failure | None:
    command = [sys.executable, "-m", "tests.lifecycle", "--shorten=0", f"--checkout={clone}"]
    result = subprocess.run([*command, *arguments], cwd=ROOT, capture_output=True, text=True)
    if failed := re.search(r"^seed (\d+): FAILED: ([^:]+)", result.stdout, re.MULTILINE):
        return Failure(*failed.groups())
    if result.returncode:
        sys.exit(result.stdout + result.stderr)
    return None


def try_with(bug: Bug, clone: Path, minutes: float | None) -> Failure | None:
    """Run the bug's own seed, or else new ones for some `minutes`."""
    file = clone / "pyiscsi_target" / bug.file
    source = file.read_text()
    if source.count(bug.correct) != 1:
        sys.exit(f"{bug.file} must contain this exactly once: {bug.correct}")
    file.write_text(source.replace(bug.correct, bug.wrong))
    if minutes is None:
        failure = first_failure(clone, [str(bug.seed), f"--steps={STEPS}"])
    else:
        failure = first_failure(clone, ["--clusters", f"--minutes={minutes}"])
    file.write_text(source)
    return failure


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lifecycle.planted", description=__doc__)
    parser.add_argument("names", nargs="*", choices=BUGS, metavar="NAME", help="default: all")
    parser.add_argument("--minutes", type=float, help="run new seeds instead, this long per bug")
    options = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    status = 0
    with temporary_directory() as directory:
        clone = Path(directory)
        clone.chmod(0o755)  # some labs belong to another user
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        for name in options.names or BUGS:
            failure = try_with(BUGS[name], clone, options.minutes)
            if failure is None:
                print(f"{'SURVIVED':12} {name}", flush=True)
                status = 1
                continue
            verdict = "caught"
            # CI shows that the fixed seeds pass without the bug.
            if options.minutes is not None and first_failure(clone, [failure.seed]):
                verdict = "FAILS ANYWAY"
                status = 1
            print(f"{verdict:12} {name:36} seed {failure.seed}: {failure.rule}", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
