"""What an administrator does with open-iscsi in a guest."""

import contextlib

from tests.kernel.cards import PORTAL
from tests.support.servers.server import TARGET, serving

CHAP = "node.session.auth."
DIGESTS = {f"node.conn[0].iscsi.{kind}Digest": "CRC32C" for kind in ("Header", "Data")}


def node(card=0):
    """Return the beginning of a command for the target, as it is seen from a network card."""
    return f"iscsiadm -m node -T {TARGET} -p {PORTAL.format(card=card)}"


def configure(guest, settings=None, *, card=0):
    """Write a node record, with settings that differ from Debian's."""
    commands = [f"{node(card)} -o new"]
    for key, value in (settings or {}).items():
        commands.append(f"{node(card)} -o update -n '{key}' -v '{value}'")
    guest.run(" && ".join(commands))


def log_in(guest, settings=None, *, card=0):
    configure(guest, settings, card=card)
    guest.run(f"{node(card)} --login")


def log_out(guest):
    """Log out of all targets, and delete their records."""
    guest.run("iscsiadm -m node --logoutall=all; rm -rf /etc/iscsi/nodes /etc/iscsi/send_targets")


def restart_services(guest):
    """Stop and start open-iscsi with the commands of its systemd units, as a reboot does."""
    guest.run("/lib/open-iscsi/logout-all.sh && udevadm settle")
    assert not guest.run("ls /sys/class/iscsi_session")
    daemon = guest.run("cat /run/iscsid.pid")
    # Nothing reaps the process, but a zombie has no executable.
    guest.run(f"kill {daemon}; while [ -e /proc/{daemon}/exe ]; do sleep 0.1; done")
    guest.run("iscsid && iscsiadm -m node --loginall=automatic")


@contextlib.contextmanager
def serving_to(guest, setup, folder):
    """Run a server that the guest is connected to, and log out before it stops."""
    with serving(setup, folder) as server:
        guest.connect(*server.portals)
        try:
            yield server
        finally:
            guest.run("if mountpoint -q /mnt; then umount -l /mnt; fi")  # left by a failed test
            log_out(guest)


def disk(guest, lun=0, *, card=0):
    """Wait for a disk and return its device file."""
    path = f"/dev/disk/by-path/ip-{PORTAL.format(card=card)}-iscsi-{TARGET}-lun-{lun}"
    return guest.run(f"udevadm wait --timeout=300 {path} && realpath {path}")


def wait_for_writes(guest, device, mebibytes):
    """Wait until this much has been written to the disk since the kernel found it."""
    sectors, statistics = mebibytes * 2048, f"/sys/class/block/{device.removeprefix('/dev/')}/stat"
    guest.run(f"until set -- $(cat {statistics}); [ $7 -ge {sectors} ]; do sleep 0.1; done")
