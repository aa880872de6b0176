"""A Debian container that boots systemd. It has no network except its own loopback interface."""

import contextlib
import secrets
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from scripts.bundling import cached
from tests.support.system.process import run_tool, tool

TIMEOUT_S = 600

_PACKAGES = (
    "acl,ca-certificates,dbus,exfat-fuse,exfatprogs,open-iscsi,python3,sudo,systemd-sysv,tzdata"
)
_ENVIRONMENT = ("PATH=/usr/sbin:/usr/bin", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")


@dataclass
class Machine:
    root: Path
    init_pid: int
    reboot: Callable[[], None] | None = None

    @property
    def in_network(self):
        """The start of a command that runs one of our programs in the container's network."""
        return ["nsenter", "--target", str(self.init_pid), "--net"]

    def command(self, script):
        enter = ("nsenter", "--target", str(self.init_pid), "--all", "env", "-i", *_ENVIRONMENT)
        return [*enter, "sh", "-ec", f"exec 2>&1; {script}"]

    def run(self, script, *, succeeds=True):
        """Run a shell script as root, and return both of its outputs."""
        done = subprocess.run(
            self.command(script), stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S, check=False
        )
        assert (done.returncode == 0) == succeeds, f"{script}\n{done.stdout}"
        return done.stdout.strip()

    def install(self, package):
        return self.run(f"apt-get install --yes --reinstall /packages/{shlex.quote(package.name)}")

    def service(self, name):
        """Return a property of the service."""
        return self.run(f"systemctl show --value --property {name} pyiscsi-target")


def debian(suite):
    """Return the root directory of a minimal system, which is built if it is not cached."""

    def build(directory):
        command = ["mmdebstrap", "--quiet", "--mode=unshare", "--variant=apt"]
        command += [f"--include={_PACKAGES}", "--dpkgopt=force-unsafe-io"]
        command += ['--aptopt=APT::Sandbox::User "root"']  # _apt cannot enter the cache directory
        run_tool([*command, suite, directory / "root"], timeout_s=TIMEOUT_S)

    return cached(f"systemd-{suite}", _PACKAGES, build) / "root"


@contextlib.contextmanager
def booted(root, packages):
    """Boot the system in `root`, with the directory `packages` at /packages."""

    def reboot():
        running.close()
        machine.init_pid = running.enter_context(_running(root, packages)).init_pid

    with contextlib.ExitStack() as running:
        machine = running.enter_context(_running(root, packages))
        machine.reboot = reboot
        yield machine


@contextlib.contextmanager
def _running(root, packages):
    name = f"pyiscsi-test-{secrets.token_hex(4)}"
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost {name}\n")
    (root / "etc/hostname").write_text(f"{name}\n")
    nspawn = [tool("systemd-nspawn"), "--quiet", "--register=no", "--keep-unit", "--boot"]
    nspawn += ["--private-network", "--console=passive", f"--directory={root}"]
    nspawn += [f"--machine={name}", f"--bind-ro={packages}:/packages"]
    with _control_groups(name) as groups:
        join = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
        script = f'{join}SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec "$@"'
        with subprocess.Popen(["sh", "-ec", script, "-", *nspawn]) as process:
            try:
                yield _wait_for_boot(process, root)
            finally:
                process.send_signal(signal.SIGTERM)  # an orderly shutdown


def _wait_for_boot(process, root):
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    while process.poll() is None:
        with contextlib.suppress(OSError):
            for pid in children.read_text().split():
                if Path(f"/proc/{pid}/root/run/systemd/private").exists() and (
                    Path(f"/proc/{pid}/comm").read_text() == "systemd\n"
                ):
                    machine = Machine(root, int(pid))
                    machine.run("systemctl is-system-running --wait || true")
                    return machine
        time.sleep(0.1)
    raise AssertionError(f"systemd-nspawn exited with status {process.returncode}")


@contextlib.contextmanager
def _control_groups(name):
    """Create the groups that the container's systemd takes over, and remove them afterwards."""
    top = Path("/sys/fs/cgroup")
    mounts = [top] if (top / "cgroup.controllers").exists() else [top / "unified", top / "systemd"]
    groups = [mount / name for mount in mounts]  # systemd-nspawn uses the same path in each
    try:
        for group in groups:
            group.mkdir()
        yield groups
    finally:
        for group in groups:
            for directory in sorted(group.glob("**/"), reverse=True):
                directory.rmdir()
