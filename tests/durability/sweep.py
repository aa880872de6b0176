"""Delete each sync of the package in turn, in a clone of HEAD, and print the test that notices.

    python -m tests.durability.sweep [PREFIX...]

A prefix, such as `storage/vhd/` or `state/store.py:210`, selects statements. The exit status is 1
if a deletion passes the tests that CI runs, unless the comment above it explains why.
"""

import ast
import itertools
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

from scripts.deletion import temporary_directory

EXPLANATION = "No test can notice"
SYNC = re.compile(
    r"\b(f(data)?sync|_?sync(_\w+)?|(_|before_|request_)?flush(_\w+)?|_start_sync|write_durably)\("
    r"|[ (.](flush|full_sync|write_and_sync)[,)]|_start_in_thread\((on_synced|ended)"
)
AREAS = tomllib.loads(Path(__file__).with_name("sweep.toml").read_text())


def sync_statements(source):
    statements = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Expr)]
    for statement in sorted(statements, key=lambda node: node.lineno):
        is_call = isinstance(statement.value, ast.Call | ast.Await)
        if is_call and SYNC.search(ast.unparse(statement)):
            yield statement


def first_failure(clone, selections):
    """Return the ID of the first test that fails, or None."""
    for selection in selections:
        command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-m", "not exhaustive"]
        command += shlex.split(selection)
        result = subprocess.run(command, cwd=clone, capture_output=True, text=True)
        if failed := re.search(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", result.stdout, re.MULTILINE):
            return failed[1]
        if result.returncode:
            sys.exit(result.stdout + result.stderr)
    return None


def try_without(statement, file, clone, selections):
    """Return the verdict on a statement, and the test that needs it."""
    source = file.read_text()
    lines = source.splitlines(keepends=True)
    before = lines[: statement.lineno - 1]
    comment = itertools.takewhile(lambda line: line.lstrip().startswith("#"), reversed(before))
    if any(EXPLANATION in line for line in comment):
        return "explained", ""
    nothing = " " * statement.col_offset + "pass\n"
    file.write_text("".join([*before, nothing, *lines[statement.end_lineno :]]))
    test = first_failure(clone, selections)
    file.write_text(source)
    if test is None:
        return "SURVIVED", ""
    if first_failure(clone, [shlex.quote(test)]) is not None:
        return "FAILS ANYWAY", test
    return "caught", test


def main(prefixes):
    verdicts = Counter()
    with temporary_directory() as clone:
        subprocess.run(["git", "clone", "--quiet", Path(__file__).parents[2], clone], check=True)
        os.environ["PYTHONPATH"] = clone  # also for the commands that the tests start
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        package = Path(clone, "pyiscsi_target")
        for file in sorted(package.rglob("*.py")):
            name = file.relative_to(package).as_posix()
            selections = AREAS[max(filter(name.startswith, AREAS), key=len)]
            for statement in sync_statements(file.read_text()):
                place = f"{name}:{statement.lineno}"
                if selections and place.startswith(prefixes or ""):
                    verdict, test = try_without(statement, file, clone, selections)
                    verdicts[verdict] += 1
                    print(f"{verdict:12} {place:45} {test}", flush=True)
    if not verdicts:
        sys.exit(f"No sync statement has such a prefix.\n\n{__doc__}")
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    return 0 if set(verdicts) <= {"caught", "explained"} else 1


if __name__ == "__main__":
    sys.exit(main(tuple(word.rpartition("pyiscsi_target/")[2] for word in sys.argv[1:])))
