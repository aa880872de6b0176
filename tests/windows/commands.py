"""Run CLI commands in one process, because processes start slowly on Windows.

Reads each command's arguments as a line of JSON, and prints its exit status and output.
"""

import json
import sys

from click.testing import CliRunner

from pyiscsi_target.cli import main

if __name__ == "__main__":
    for line in sys.stdin:
        done = CliRunner().invoke(main, json.loads(line))
        print(json.dumps([done.exit_code, done.output]), flush=True)
