"""The pages about the finished lab's later life, each of which starts on a copy of that lab.

By default, a page's shell blocks run in order. A page whose steps are prose, or need an editor or a
second machine, has a function in `STORIES`, which takes the commands from the page. A story for
`PAGE#HEADING` gets only that section, and its own copy of the lab.
"""

import re
import shlex
import shutil
import sys
import textwrap
import tomllib

from tests.docs.guide.chapters import CHAPTERS, ELSEWHERE, SERVE, STEP, TEXTS, commands_of
from tests.docs.guide.lab import TARGET


async def follow_blocks(text, lab):
    """Unless the nodes act next, no block may lock node1 out, even for a while."""
    # The nodes discover each new disk after its block, so the page's remedy for that must work.
    for command in re.findall(r"add `--force` to `(disk \w+)`", text):
        text = text.replace(f"pyiscsi-target {command} ", f"pyiscsi-target {command} --force ")
    steps = list(STEP.finditer(text))
    for step, following in zip(steps, [*steps[1:], None], strict=True):
        if step["action"]:
            await lab.nodes.perform(step["action"])
        elif step["file"]:
            (lab.directory / step["file"]).write_text(step["content"], encoding="utf-8")
        elif not ELSEWHERE.match(step["commands"]):
            await lab.run(step["commands"].replace("target bench", "target bench --seconds 0.1"))
            if following is None or not following["action"]:
                await lab.nodes.look_at_disks()


def section(text, heading):
    """Return the text from a heading to the next one."""
    (body,) = re.findall(rf"^##+ {heading}\n(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL)
    return body


def block(text, comment):
    """Return the shell block that starts with a comment."""
    (commands,) = re.findall(rf"^( *# {comment}.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    return textwrap.dedent(commands)


def inline(text, arguments, **placeholders):
    """Return a command that the prose contains, with values for its placeholders."""
    command = f"pyiscsi-target {arguments}"
    assert f"`{command}`" in text, command
    for placeholder, value in placeholders.items():
        command = command.replace(placeholder, value)
    return command


async def recover_lost_server(text, lab):
    await lab.run("pyiscsi-target schedule run nightly")
    await lab.stop()
    backups = str((lab.directory / "backups").rename(lab.home / "backups"))
    shutil.rmtree(lab.directory)
    lab.directory.mkdir()
    await lab.run(inline(text, "init --empty"))
    await lab.run(inline(text, "settings change --set backup_folder=DIRECTORY", DIRECTORY=backups))
    await lab.run("pyiscsi-target serve")
    await lab.run(block(text, "On the server of step 1").replace("DIRECTORY", backups))


async def move_disk_with_child(text, lab):
    await lab.run("pyiscsi-target disk snapshot base data --description kept")
    child = "disks/child.vhdx --create --parent disks/data@base.vhdx --no-target"
    await lab.run(f"pyiscsi-target disk attach {child}")
    await lab.stop()
    drive = lab.home / "ssd"
    drive.mkdir()

    def move(disk):
        for pattern in re.findall(r"`(\S*data\S*\*\S*)`", text):
            for file in lab.directory.glob(f"disks/{pattern.replace('data', disk)}"):
                shutil.copy2(file, drive)
                file.unlink()
        config = lab.config.read_text(encoding="utf-8")
        lab.config.write_text(config.replace(f"disks/{disk}", f"{drive}/{disk}"), encoding="utf-8")

    move("data")
    assert "is missing" in await lab.run(f"! {inline(text, 'check')}")
    move("child")
    await lab.run(inline(text, "check"))
    await lab.start()
    assert "kept" in await lab.run("pyiscsi-target disk snapshots data")
    assert "child.vhdx" in await lab.run("! pyiscsi-target disk delete-snapshot base data")


async def move_server(text, lab):
    await lab.nodes.perform("disconnect")
    await lab.run(block(text, "On the old server"))
    await lab.run("cd; mkdir old; mv iscsi old")
    copy = block(text, "On the new server").replace("old:", "~/old/")
    await lab.run(copy)
    assert "Nothing was copied" in await lab.run(copy)
    await lab.run(block(text, "On the same machine"))


async def copy_lab(text, lab):
    """The copy changes, and the original does not."""
    await lab.stop()
    await lab.run(f"cp -a ~/iscsi ~/copy; cd ~/copy\n{inline(text, 'disk new-identity --all')}")
    await lab.start()


async def rebuild_lab(text, lab):
    async def run(arguments, **placeholders):
        await lab.run(inline(text, arguments, **placeholders, IQN=TARGET))

    await lab.nodes.perform("disconnect")
    removal = await lab.run("pyiscsi-target target remove cluster")
    (printed,) = re.findall("run: (.*)", removal)
    await lab.run(printed)
    secret = inline(text, "target secret --target IQN --stdin", IQN=TARGET)
    await lab.run(f"secret=$(cat config.chap-secret); echo $secret | {secret}")
    attach = "disk attach IMAGE --name NAME --target IQN --lun LUN"
    for lun, disk in enumerate(("quorum", "data", "logs")):
        await run(attach, IMAGE=f"disks/{disk}.vhdx", NAME=disk, LUN=str(lun))
    for node in ("node1", "node2"):
        await run("allow INITIATOR --target IQN", INITIATOR=f"{node}.lab.example")


async def serve_whole_backup(text, lab):
    restore, serve = block(text, "On the server").splitlines()[1:]
    await lab.run(restore)
    # `lab.run` would stop the lab's server first, and its forked commands cannot run a server.
    serve = serve.replace("pyiscsi-target", f"{shlex.quote(sys.executable)} -m pyiscsi_target")
    await lab.run(
        f"{serve} --ready-file ~/ready.json >~/copy.log 2>&1 &\n"
        "while kill -0 $! && [ ! -f ~/ready.json ]; do sleep 0.1; done\n"
        "kill $!; wait $!"
    )
    assert f"{TARGET}-copy" in await lab.run("grep 3261 ~/copy.log")


async def manage_disks(text, lab):
    await lab.run("pyiscsi-target disk create archive.vhdx --size 1GiB")
    await lab.run(block(text, "On the server, with your own image"))
    await lab.run("pyiscsi-target disk detach archive")
    await follow_blocks(text, lab)
    await lab.run("pyiscsi-target disk create golden.vhdx --size 1GiB")
    await lab.run(block(text, "On the server, with your own golden image"))
    for target in ("lab1", "lab2"):
        await lab.run(f"pyiscsi-target target remove {target}")


async def convert_images(text, lab):
    await follow_blocks(text, lab)
    await lab.stop()
    # A fixed image would take 1 GiB of RAM here.
    await lab.run(inline(text, "disk convert quorum new.vhdx --kind fixed", fixed="dynamic"))
    await lab.run("mv new.vhdx disks/quorum.vhdx")
    await lab.start()


async def upgrade(text, lab):
    """Restart the same version, without pipx and systemd."""
    await lab.run(re.sub("(?m)^pipx .*", "", block(text, "On the server")))
    await lab.stop()
    await lab.run(re.sub("(?m)^sudo .*", "", block(text, "On the same machine")))
    await lab.start()


async def recover_files(text, lab):
    """Use the backup, and then each alternative for a snapshot."""
    await follow_blocks(text, lab)
    await lab.run("pyiscsi-target disk snapshot NAME data")
    clone, child = re.findall(r"`(pyiscsi-target disk .*?)`", text)
    for command in (clone, child):
        await follow_blocks(re.sub("pyiscsi-target backups restore .*", command, text), lab)


async def survive_emergencies(text, lab):
    async def run(arguments):
        values = {"NAME": "data", "FOLDER": "backups", "FILE": "config.toml", "IMAGES": "disks"}
        await lab.run(inline(text, arguments, **values))

    image = lab.directory / "disks/data.vhdx"
    await lab.run("pyiscsi-target schedule run nightly")
    lab.config.unlink()
    await run("disk rescue --config FILE")
    image.unlink()
    await lab.nodes.perform("disconnect")
    await run("disk rescue NAME")
    await lab.nodes.look_at_disks()

    image.unlink()
    await lab.nodes.perform("disconnect")
    await run("backup FOLDER")
    await run("backups verify FOLDER")
    await lab.run(f"! {inline(text, 'stop')}")
    await run("stop --force")
    await run("serve")
    await run("backups restore FOLDER NAME --alone")
    await lab.nodes.look_at_disks()

    await lab.stop()
    lab.config.unlink()
    await run("init FILE --empty")
    await run("backups restore-server FILE FOLDER --directory IMAGES")
    image.unlink()
    await run("serve")
    refused = inline(text, "backups restore FOLDER NAME", FOLDER="backups", NAME="data")
    refusal = await lab.run(f"! {refused}")
    save, together, _ = re.findall("run: (.*)", refusal)
    await lab.run(f"{save}\n{together}")

    image.unlink()
    shutil.rmtree(lab.directory / "config.state")
    await follow_blocks(section(text, "Copying a disk over iSCSI"), lab)
    await lab.stop()
    (copy,) = lab.directory.glob("saved-*.vhdx")
    copy.rename(image)
    await run("serve")
    await run("backup FOLDER")
    await run("backups restore-identity")


STORIES = {
    "how-to/emergencies.md": survive_emergencies,
    "how-to/emergencies.md#Recovering from a lost server": recover_lost_server,
    "how-to/image-files.md": convert_images,
    "how-to/manage-disks.md": manage_disks,
    "how-to/move-disk.md": move_disk_with_child,
    "how-to/move-server.md": move_server,
    "how-to/move-server.md#Copying a lab": copy_lab,
    "how-to/move-server.md#Rebuilding a lab": rebuild_lab,
    "how-to/recover-files.md": recover_files,
    "how-to/recover-files.md#Serving a whole backup next to the lab": serve_whole_backup,
    "how-to/upgrading.md": upgrade,
}


def uses_finished_lab(page):
    commands = commands_of(page)
    return page not in CHAPTERS and bool(commands) and not SERVE.search(commands)


LATER_PAGES = sorted({*STORIES, *filter(uses_finished_lab, TEXTS)})


def targets_and_limits(lab):
    """Return the parts of the config that would make other pages fail, or slow the lab down."""
    text = lab.config.read_text(encoding="utf-8")
    limits = re.findall(r"\b(?:max_iops|max_throughput|queue_depth) =", text)
    return list(tomllib.loads(text)["targets"]), limits


async def follow_page(page, lab):
    """Follow a page, after which node1 must log in, and find the same disks with the same data."""
    path, _, heading = page.partition("#")
    text = section(TEXTS[path], heading) if heading else TEXTS[path]
    original = targets_and_limits(lab)
    await lab.start()
    await lab.nodes.write_labels()
    before = await lab.nodes.look_at_disks()
    await STORIES.get(page, follow_blocks)(text, lab)
    after = await lab.nodes.look_at_disks()
    assert after == before, f"{page} has changed node1's disks from {before} to {after}"
    remaining = targets_and_limits(lab)
    assert remaining == original, f"{page} leaves the targets and limits {remaining}"
