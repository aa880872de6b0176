"""Follow the guide's chapters in order on one lab, and compare the output that they show.

    .venv/bin/python -m tests.docs.guide [--record] [--save LAB]
    .venv/bin/python -m tests.docs.guide --load LAB PAGE...

The second form follows each of the later pages on a copy of the lab that the first has saved.

The commands run unchanged, in private namespaces. The lab's user, host name, addresses, ports, file
system and free space are therefore the same on every machine, and no process outlives the run.
"""

import argparse
import asyncio
import os
import socket
import sys
import time
from pathlib import Path

from scripts.deletion import delete_tree
from tests.docs.guide.chapters import (
    CHAPTERS,
    DOCS,
    ELSEWHERE,
    STEP,
    TEXTS,
    comparable,
    excerpt,
    publishable,
    wrapped,
)
from tests.docs.guide.lab import Lab, create_network, forked_commands
from tests.docs.guide.later import follow_page
from tests.support.surroundings.fixed_machine import fix_machine
from tests.support.system.network import network_namespace
from tests.support.system.process import run_tool

SHOWN_HOME = "/home/me"
# Each is as long as the shown one, so that tables stay aligned. A mount on /home would hide most
# clones, and the server treats /tmp differently from other directories.
HOMES = (Path("/srv/dba"), Path("/mnt/dba"), Path("/opt/dba"))
NAMESPACES = ("--mount", "--net", "--uts", "--pid", "--kill-child", "--mount-proc")


def create_home(saved_lab):
    """Return an empty directory on a new file system that hides nothing that the lab needs."""
    needed = [Path(path).resolve() for path in (DOCS, sys.prefix, sys.base_prefix)]
    if saved_lab:
        needed.append(Path(saved_lab).resolve())
    for home in HOMES:
        drive = home.parent
        if drive.is_dir() and not any(path.is_relative_to(drive) for path in needed):
            run_tool(["mount", "-t", "tmpfs", "-o", "size=500G,mode=755", "tmpfs", drive])
            home.mkdir()
            return home
    raise SystemExit("there is no unused directory on which to mount the lab's drive")


async def follow_chapter(text, lab):
    """Run a chapter's steps. Return it with the real output, and whether it was outdated."""
    outputs = []
    is_outdated = False
    for step in STEP.finditer(text):
        if step["action"]:
            await lab.nodes.perform(step["action"])
            continue
        if ELSEWHERE.match(step["commands"]):
            continue
        output = await lab.run(step["commands"])
        shown = step["output"]
        if shown is None:
            continue
        output = output.replace(str(lab.home), SHOWN_HOME)
        output = publishable(excerpt(output, shown))
        outputs.append((step.span("output"), wrapped(output)))
        if comparable(output) != comparable(shown):
            print(f"$ {step['commands']}The guide shows:\n{shown}The output is:\n{output}")
            is_outdated = True
    for (start, end), output in reversed(outputs):
        text = text[:start] + output + text[end:]
    return text, is_outdated


async def follow_guide(home, options):
    """Return the outdated chapters. A recording replaces all output, so that its times agree."""
    outdated = []
    lab = Lab(home)
    for chapter in CHAPTERS:
        recorded, is_outdated = await follow_chapter(TEXTS[chapter], lab)
        if options.record:
            (DOCS / chapter).write_text(recorded, encoding="utf-8")
        elif is_outdated:
            outdated.append(chapter)
    assert not list(lab.directory.glob("disks/*@*")), "the guide leaves snapshots behind"
    assert "regular" not in lab.config.read_text(encoding="utf-8"), "its snapshot job remains"
    await lab.run("pyiscsi-target deny 127.0.0.1")  # a reader with real nodes has never allowed it
    await lab.stop()
    if options.save:
        run_tool(["cp", "--archive", lab.directory, options.save])
    return outdated


async def follow_pages(home, saved_lab, pages):
    for page in pages:
        print(page, flush=True)
        delete_tree(home)
        home.mkdir()
        lab = Lab(home)
        run_tool(["cp", "--archive", saved_lab, lab.directory])
        await follow_page(page, lab)
        await lab.stop()


def restart_in_namespaces():
    unshare = ["unshare", *NAMESPACES]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    command = [sys.executable, "-m", "tests.docs.guide", "--isolated", *sys.argv[1:]]
    os.execvp("unshare", [*unshare, *command])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="replace the shown output")
    parser.add_argument("--save", metavar="LAB", help="copy the finished lab to this new directory")
    parser.add_argument("--load", metavar="LAB", help="follow the pages instead of the guide")
    parser.add_argument("pages", nargs="*", metavar="PAGE", help="such as how-to/targets.md")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        restart_in_namespaces()
    socket.sethostname("storage1")
    home = create_home(options.save or options.load)
    fix_machine(home)
    if not options.record:
        # Make it noon in the lab, so that none of the guide's jobs falls due during the run.
        os.environ["TZ"] = f"UTC{time.gmtime().tm_hour - 12:+d}"
    # `fix_machine` hides the addresses of the outer network namespace.
    with network_namespace(), forked_commands(home.with_name("bin")):
        create_network()
        if options.load:
            asyncio.run(follow_pages(home, options.load, options.pages))
        elif outdated := asyncio.run(follow_guide(home, options)):
            sys.exit(f"Outdated: {outdated}. Run `make record-guide`, and review the text.")


if __name__ == "__main__":
    main()
