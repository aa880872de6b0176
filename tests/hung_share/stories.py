"""Every command that uses a running server, in sequences that work on the lab."""

from tests.hung_share.lab import OTHER
from tests.support.frontends.commands import command
from tests.support.servers.recipients import shared_webhook
from tests.support.servers.server import TARGET

NODE2 = "iqn.2026-11.example.test:node2"

# Each story runs on a new lab. A line that starts with "!" is rejected, or reports a problem.
STORIES = {
    "first snapshot": """
        disk snapshot monday data quorum
    """,
    "snapshots": """
        disk snapshot monday
        disk snapshots data
        disk change-snapshot monday data --description text
        disk resize data 4MiB
        disk restore monday quorum --alone --force
        disk clone data copy --snapshot monday --no-target
        disk delete-snapshot monday data first vm
        schedule run hourly
        schedule run hourly
    """,
    "disks": f"""
        disk list
        disk add new 2MiB --target {TARGET}
        disk unmap new --force
        disk map new --target {OTHER}
        disk describe data text
        disk change data --set max_iops=1000000
        ! disk rename new renamed
        ! disk new-identity new
        disk detach new
        disk delete-image new --confirm new
        disk attach SHARE/images/more.vhdx --create --size 2MiB --no-target
        disk detach more
        disk change-disc dvd --image SHARE/images/second.iso
        ! disk accept-device data
        disk rescue data
        disk info data
        disk create LAB/disks/base.vhdx --size 2MiB
        disk create LAB/disks/child.vhdx --parent LAB/disks/base.vhdx
        disk check LAB/disks/child.vhdx
        disk convert LAB/disks/child.vhdx LAB/export.img
        disk merge LAB/disks/child.vhdx
        disk repair LAB/disks/base.vhdx
        disk compact LAB/disks/base.vhdx
    """,
    "backups": """
        backup SHARE/backups/manual --disk data --disk quorum
        schedule run remote
        backups list
        backups verify SHARE/backups/manual
        backups restore SHARE/backups/manual quorum --alone --force
        backups restore SHARE/backups/manual data --as-copy --name copy
        restore SHARE/backups/manual LAB/../restored --as-copy --yes
        ! backups restore-server SHARE/backups/manual
        ! backups restore-identity
        ! backups accept SHARE/backups/manual
        backups delete BACKUP
        backups forget SHARE/backups/manual
        schedule list
        schedule add second SHARE/backups/second
        schedule change second --keep 3
        ! schedule cancel second
        schedule remove second
        schedule add-snapshots daily data
    """,
    "server": f"""
        check
        reload
        status
        health
        events
        ! web
        report --output LAB/report.zip
        reservations
        settings list
        settings change --set parent_folders=SHARE/golden
        target list
        target add third
        target change third --alias text
        target disable {OTHER}
        target enable {OTHER}
        target secret --target {OTHER}
        target remove third
        portal list
        portal disable 127.0.0.2
        portal enable 127.0.0.2
        allow {NODE2} --target {TARGET}
        deny {NODE2} --target {TARGET}
        initiator list
        ! initiator dismiss {NODE2}
        notification list
        notification add second --service webhook --stdin
        notification change second --stdin
        notify
        notification remove second
        fault add --latency 1ms --disk quorum
        fault list
        fault clear
        fault freeze --for 1s --initiator {NODE2}
        fault drop --initiator {NODE2}
        fault corrupt --initiator {NODE2}
        ! move
    """,
}


def lines_of(story):
    return [line.strip() for line in story.splitlines() if line.strip()]


def expand(lab, word):
    """Replace the placeholders in a word."""
    if word == "BACKUP":
        word = f"SHARE/backups/manual/{min(lab.source.glob('backups/manual/2*')).name}"
    if word == "SCHEDULED":
        word = max(lab.directory.glob("disks/data@hourly-*")).stem.removeprefix("data@")
    return word.replace("SHARE", str(lab.mounted)).replace("LAB", str(lab.directory))


async def run(lab, line):
    """Run a line's command, and return its result."""
    words = [expand(lab, word) for word in line.removeprefix("! ").split()]
    return await command(*words, stdin=f"http://127.0.0.1:{shared_webhook().port}/second\n")


def require_status(line, result):
    assert (result.exit_code != 0) == line.startswith("!"), (line, result.output, result.exception)
