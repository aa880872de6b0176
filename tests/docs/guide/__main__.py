"""Follow the guide's chapters in order on one lab, and compare the output that they show.

    .venv/bin/python -m tests.docs.guide [--record]

The commands run unchanged, in private namespaces. The lab's user, host name, addresses, ports, file
system and free space are therefore the same on every machine, and no process outlives the run.
"""

import argparse
import asyncio
import contextlib
import os
import socket
import sys
import time
from pathlib import Path

from tests.docs.guide.chapters import (
    CHAPTERS,
    DOCS,
    ELSEWHERE,
    STEP,
    comparable,
    excerpt,
    publishable,
)
from tests.docs.guide.lab import Nodes, Terminals, create_network
from tests.support.surroundings.fixed_machine import fix_machine
from tests.support.system.network import network_namespace
from tests.support.system.process import run_tool

SHOWN_HOME = "/home/me"
# Each is as long as the shown one, so that tables stay aligned. A mount on /home would hide most
# clones, and the server treats /tmp differently from other directories.
HOMES = (Path("/srv/dba"), Path("/mnt/dba"), Path("/opt/dba"))
NAMESPACES = ("--mount", "--net", "--uts", "--pid", "--kill-child", "--mount-proc")


def create_home():
    """Return an empty directory on a new file system that hides nothing that the lab needs."""
    needed = [Path(path).resolve() for path in (DOCS, sys.prefix, sys.base_prefix)]
    for home in HOMES:
        drive = home.parent
        if drive.is_dir() and not any(path.is_relative_to(drive) for path in needed):
            run_tool(["mount", "-t", "tmpfs", "-o", "size=500G,mode=755", "tmpfs", drive])
            home.mkdir()
            return home
    raise SystemExit("there is no unused directory on which to mount the lab's drive")


async def follow_chapter(text, terminals, nodes):
    """Run a chapter's steps, and return it with each outdated output replaced."""
    outdated = []
    for step in STEP.finditer(text):
        if step["actions"]:
            for action in step["actions"].split():
                await nodes.perform(action)
            continue
        if ELSEWHERE.match(step["commands"]):
            continue
        output = await terminals.run(step["commands"])
        shown = step["output"]
        if shown is None:
            continue
        output = output.replace(str(Path.home()), SHOWN_HOME)
        output = publishable(excerpt(output, shown))
        if comparable(output) != comparable(shown):
            print(f"$ {step['commands']}The guide shows:\n{shown}The output is:\n{output}")
            outdated.append((step.span("output"), output))
    for (start, end), output in reversed(outdated):
        text = text[:start] + output + text[end:]
    return text


async def follow_guide(home):
    """Return the new text of each chapter whose output is outdated."""
    changed = {}
    nodes = Nodes(home / "iscsi/config.chap-secret")
    with contextlib.closing(Terminals(home)) as terminals:
        for chapter in CHAPTERS:
            text = (DOCS / chapter).read_text(encoding="utf-8")
            recorded = await follow_chapter(text, terminals, nodes)
            if recorded != text:
                changed[chapter] = recorded
        await nodes.perform("disconnect")
    return changed


def restart_in_namespaces():
    unshare = ["unshare", *NAMESPACES]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    command = [sys.executable, "-m", "tests.docs.guide", "--isolated", *sys.argv[1:]]
    os.execvp("unshare", [*unshare, *command])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="replace outdated output")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        restart_in_namespaces()
    socket.sethostname("storage1")
    home = create_home()
    fix_machine(home)
    if not options.record:
        # Make it noon in the lab, so that none of the guide's jobs falls due during the run.
        os.environ["TZ"] = f"UTC{time.gmtime().tm_hour - 12:+d}"
    with network_namespace():  # `fix_machine` hides the addresses of the outer one
        create_network()
        changed = asyncio.run(follow_guide(home))
    if changed and not options.record:
        sys.exit(f"Outdated: {', '.join(changed)}. Run `make record-guide`, and review the text.")
    for chapter, text in changed.items():
        (DOCS / chapter).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
