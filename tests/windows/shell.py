"""Run commands in Windows' Python."""

import json
import os
import subprocess
from contextlib import contextmanager
from dataclasses import replace

from tests.support.servers.server import ROOT


@contextmanager
def commands(windows):
    """Yield a function that runs commands of the program, all in one process."""
    with subprocess.Popen(
        [*windows.command, "-P", windows.path(ROOT / "tests/windows/commands.py")],
        env={**os.environ, **windows.environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,  # under Wine, Python starts only with pipes
        encoding="utf-8",
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def run_one(*arguments, status=0):
            print(json.dumps(arguments), file=process.stdin, flush=True)
            answer = process.stdout.readline()
            while answer.startswith("wine: "):  # as when it cannot read a volume's label
                answer = process.stdout.readline()
            assert answer.startswith("["), answer + process.communicate()[0]
            done, output = json.loads(answer)
            assert done == status, f"{arguments}: exit {done}\n{output}"
            return str(output)

        try:
            yield run_one
        finally:
            process.kill()


def run_inside(windows, *arguments):
    """Run Windows' Python until it ends."""
    return subprocess.run(
        [*windows.command, *arguments],
        cwd=ROOT,
        env={**os.environ, **windows.environment},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        check=False,
    )


def with_stable_creation_times(windows, directory):
    """Return a Python for which a write does not change a file's creation time, as on Windows.

    Wine 8 reports the modification time instead, so the server could not recognize an image or a
    state directory that was written to. Only the inode number then distinguishes files, which Linux
    reuses.
    """
    if os.name == "nt":
        return windows
    (directory / "usercustomize.py").write_text("import os; os.stat_result.st_birthtime_ns = 1")
    search_path = f"{windows.environment['PYTHONPATH']};{windows.path(directory)}"
    return replace(windows, environment={**windows.environment, "PYTHONPATH": search_path})
