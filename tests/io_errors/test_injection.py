"""The injected errors reach every way in which Python looks at a file."""

import errno
import json
import os
import sys

import pytest

from tests.io_errors import injection
from tests.io_errors.faults import OUTAGES
from tests.support.system.process import run_tool

PROGRAM = """
import glob, json, os, runpy, shutil, sys
from pathlib import Path

file, link = Path(sys.argv[1], "drive/file"), Path(sys.argv[1], "drive/link")
opened = open(file, "rb")
request = {
    "role": "command", "root": sys.argv[1], "fault": None, "dead_drive": "drive", "marks": {},
    "record": os.devnull, "switch": f"{sys.argv[1]}/switch", "runs_jobs": False, "share": None,
}
runpy.run_path(sys.argv[2])["install"](request)

def outcome(expression):
    try:
        return bool(eval(expression))
    except OSError as error:
        return error.errno

print(json.dumps({expression: outcome(expression) for expression in sys.argv[3:]}))
"""
HIDING = (
    *("file.exists()", "file.is_file()", "file.parent.is_dir()", "link.is_symlink()"),
    *("os.path.exists(file)", "os.path.lexists(file)", "os.path.isfile(file)"),
    *("os.path.isdir(file.parent)", "os.path.islink(link)", "os.access(file, os.R_OK)"),
    *("[*file.parent.glob('*')]", "[*file.parent.glob('file')]", "[*file.parent.walk()]"),
    *("glob.glob(f'{file}*')", "link.resolve() == file"),
)
RAISING = (
    *("file.stat()", "[*file.parent.iterdir()]", "link.readlink()", "file.read_bytes()"),
    *("open(opened.fileno(), closefd=False).read()", "os.pread(opened.fileno(), 1, 0)"),
    *("shutil.disk_usage(file)", "file.unlink()"),
)


def test_standard_library_sees_a_dead_drive(tmp_path):
    (tmp_path / "drive").mkdir()
    (tmp_path / "drive/file").write_text("data")
    (tmp_path / "drive/link").symlink_to("file")
    (tmp_path / "switch").write_bytes(bytes(injection.SWITCH_BYTES))
    arguments = [tmp_path.resolve(), injection.__file__, *HIDING, *RAISING]
    outcomes = json.loads(run_tool([sys.executable, "-c", PROGRAM, *arguments]).stdout)
    assert outcomes == dict.fromkeys(HIDING, False) | dict.fromkeys(RAISING, errno.EIO)


@pytest.mark.parametrize("length", OUTAGES)
def test_outage_fails_that_many_calls_of_one_drive(tmp_path, length):
    (switch := tmp_path / "switch").write_bytes(
        bytes([injection.ARMED]).ljust(injection.SWITCH_BYTES, b"\0")
    )
    call = ["command", "stat", "drive/first", "", 1]
    request = {
        "role": "command", "root": str(tmp_path), "dead_drive": None, "share": None,
        "fault": {"call": call, "extent": length, "errno": errno.EIO},
        "record": os.devnull, "switch": switch,
    }  # fmt: skip
    injector, failed = injection.Injector(request), []
    names = ["drive/earlier", "drive/first", "other/file", *(f"drive/{n}" for n in range(5))]
    for name in names:
        try:
            injector.check("stat", tmp_path / name)
        except OSError:
            failed.append(name)
    assert failed == ["drive/first", *(f"drive/{n}" for n in range(length - 1))]
