"""PowerShell 7 for Windows under Wine. It comes from conda-forge, and is cached."""

import os
import re
import subprocess
from contextlib import suppress

from scripts.bundling import cached, run
from tests.support.system.process import tool

PACKAGE = "powershell=7.5.4"
_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def _download(directory):
    root = ("--root-prefix", directory / "mamba", "--prefix", directory / "conda")
    source = ("--override-channels", "--channel", "conda-forge", "--platform", "win-64")
    run(tool("micromamba"), "create", "--yes", "--quiet", "--no-deps", *root, *source, PACKAGE)


def run_script(windows, *arguments):
    """Run a script in a new session, and return its output. It must succeed."""
    import pty  # the tests import this module on Windows too
    import termios

    pwsh = cached("powershell", PACKAGE, _download) / "conda/powershell/pwsh.exe"
    options = ("-NoProfile", "-NonInteractive", "-ExecutionPolicy", "Bypass", "-File")
    environment = {
        **os.environ,
        **windows.environment,
        "PYTHONPATH": "",
        "POWERSHELL_TELEMETRY_OPTOUT": "1",
        "POWERSHELL_UPDATECHECK": "Off",
    }
    # Wine's loader needs its .NET stub for PowerShell's assemblies.
    environment["WINEDLLOVERRIDES"] = environment["WINEDLLOVERRIDES"].replace("mscoree,", "")
    # Without a terminal, Wine has no console, and PowerShell runs nothing.
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (100, 500))
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    command = ["wine", pwsh, *options, *arguments]
    with open(ours, "rb", buffering=0) as terminal:
        try:
            process = subprocess.Popen(command, cwd=windows.drive_c, env=environment, **streams)
        finally:
            os.close(theirs)
        output = b""
        with process, suppress(OSError):  # EIO at the end
            while data := terminal.read(4096):
                output += data
    text = _ESCAPE.sub("", output.decode(errors="replace").replace("\x1b[C", " "))
    assert process.returncode == 0, text
    return text
