"""Record the final screen of `pyiscsi-target demo failover` as failover.svg.

.venv/bin/python docs/record_demo.py
"""

import io
import os
import re
import subprocess
import sys
from pathlib import Path

from rich.console import Console
from rich.text import Text

COMMAND = ["-m", "pyiscsi_target", "demo", "failover"]
TERMINAL = {"FORCE_COLOR": "1", "TERM": "xterm-256color", "COLUMNS": "100", "LINES": "50"}
CLEAR_LINE = "\x1b[2K"

output = subprocess.run(
    [sys.executable, *COMMAND],
    env=os.environ | TERMINAL,
    stdout=subprocess.PIPE,
    text=True,
    check=True,
).stdout
console = Console(record=True, width=100, file=io.StringIO())
console.print(Text.from_ansi(output.rpartition(CLEAR_LINE)[2].rstrip()))  # the last frame
svg = console.export_svg(title="pyiscsi-target demo failover")
svg = re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL)  # externally hosted fonts
svg = re.sub(r"[ \t]+$", "", svg, flags=re.MULTILINE)
Path(__file__).with_name("failover.svg").write_text(svg, encoding="utf-8")
