"""Press Ctrl-C in the console of a server: `python -m tests.windows.ctrl_c CONFIG`.

It uses a new console, because every program in a console gets the event. Exits with the server's
status.
"""

import ctypes
import subprocess
import sys

assert sys.platform == "win32"  # for mypy

if __name__ == "__main__":
    kernel = ctypes.windll.kernel32
    kernel.FreeConsole()
    kernel.AllocConsole()
    command = [sys.executable, "-m", "pyiscsi_target", "serve", sys.argv[1]]
    with subprocess.Popen(command, stderr=subprocess.PIPE, encoding="utf-8") as server:
        assert server.stderr is not None
        for line in server.stderr:
            print(line, end="", flush=True)
            if "event=ready" in line:
                kernel.SetConsoleCtrlHandler(None, True)  # so that this program keeps running
                kernel.GenerateConsoleCtrlEvent(0, 0)
    sys.exit(server.returncode)
