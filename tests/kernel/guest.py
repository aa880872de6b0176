"""A small Linux machine in QEMU, whose kernel is the initiator.

It reaches no network, only the portals that the test connects its cards to. It needs no root.
"""

import base64
import contextlib
import functools
import itertools
import json
import shlex
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from tests.kernel.cards import card_options, connect, disconnect
from tests.kernel.image import INITIATOR, image
from tests.support.system.process import child, tool

QEMU = "qemu-system-x86_64"
LINUX = "iqn.2026-11.example.test:linux"  # the initiator name of the guest that most tests share
MEMORY = "384"  # MiB
BOOT_TIMEOUT_S = 300  # emulated, on a busy machine
TEST_TIMEOUT_S = 900  # for pytest; the first boot has to build the image
CARDS = 2
CPU = "Westmere,+rdrand"  # emulated AVX is slow
# With random addresses, QEMU would translate the same libraries again for every process.
KERNEL_OPTIONS = "console=ttyS0 panic=-1 net.ifnames=0 norandmaps mitigations=off cryptomgr.notests"

_BOOT_FILES = Path(__file__).parent / "boot"
_SAVED = "saved-state"


@dataclass
class Script:
    """A script that runs in the guest."""

    text: str
    answer: Future[tuple[int, str]]

    def wait(self, *, check=True):
        """Return the exit status and the output."""
        status, output = self.answer.result()
        assert status == 0 or not check, f"exit {status}: {self.text}\n{output}"
        return status, output


class Guest:
    """A running guest. `console` has its kernel's output."""

    def __init__(self, console, folder, commands):
        self.console = console
        self._folder = folder
        self._commands = commands
        self._numbers = itertools.count()
        self._scripts: dict[int, Future[tuple[int, str]]] = {}

    def connect(self, *portals):
        """Connect the network cards to a server's portals, for all future connections."""
        for card, portal in enumerate(portals):
            connect(self._folder, card, portal)

    def disconnect(self, *cards):
        """Make new connections wait for the next server, while existing ones continue.

        Without a server, QEMU accepts each connection and closes it immediately. iscsid may then
        never log in again, which is a known bug in open-iscsi.
        """
        for card in cards or range(CARDS):
            disconnect(self._folder, card)

    def start(self, script):
        """Start a shell script. Several can run at a time."""
        number = next(self._numbers)
        self._scripts[number] = Future()
        line = f"{number} {base64.b64encode(script.encode()).decode()}\n"
        self._commands.sendall(line.encode())
        return Script(script, self._scripts[number])

    def run(self, script):
        """Run a shell script and return its output. Raises if the script fails."""
        return self.start(script).wait()[1].strip()

    def freeze(self):
        """Pause the guest. To other hosts, this looks like a power failure."""
        self.console.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.console.send_signal(signal.SIGCONT)

    def cut(self, card):
        """Unplug the cable of a network card."""
        self._qmp("set_link", name=f"card{card}", up=False)

    def reconnect_cable(self, card):
        self._qmp("set_link", name=f"card{card}", up=True)

    def stop(self):
        """Stop the guest's CPU. Its connections stay open, but silent."""
        self._qmp("stop")

    def resume(self):
        """Continue after `stop` or `save`."""
        self._qmp("cont")

    def save(self):
        """Stop the guest, and save its memory and devices for `resumed`."""
        self.stop()
        self._qmp("migrate", uri=f"exec:cat > {shlex.quote(str(self._folder / _SAVED))}")
        self._wait_for_migration()

    def load(self):
        """Continue from the saved state, in a QEMU that is waiting for it."""
        self._qmp("migrate-incoming", uri=f"exec:cat {shlex.quote(str(self._folder / _SAVED))}")
        self._wait_for_migration()
        self.resume()

    def _wait_for_migration(self):
        while (status := self._qmp("query-migrate").get("status")) != "completed":
            assert status != "failed", self.console.output
            time.sleep(0.1)

    def _qmp(self, command, **arguments):
        with socket.socket(socket.AF_UNIX) as control:
            control.settimeout(30)
            control.connect(str(self._folder / "qmp"))
            with control.makefile("rw") as lines:
                lines.readline()  # the greeting
                for name, values in (("qmp_capabilities", {}), (command, arguments)):
                    lines.write(json.dumps({"execute": name, "arguments": values}) + "\n")
                    lines.flush()
                    while "return" not in (answer := json.loads(lines.readline())):
                        assert "error" not in answer, answer
        return answer["return"]

    def read_answers(self, answers):
        """Deliver each script's result, until the guest exits."""
        for line in answers:
            number, status, output = line.rstrip("\n").split(" ")
            text = base64.b64decode(output).decode(errors="replace")
            self._scripts.pop(int(number)).set_result((int(status), text))
        for waiting in self._scripts.values():
            waiting.set_exception(ConnectionError("the guest ended"))


@contextlib.contextmanager
def booted(folder, initiator, variant=INITIATOR, options=()):
    """Run a guest during the block, and power it off at the end. `options` are for QEMU."""
    system = image(variant)
    folder.mkdir(exist_ok=True)
    initial = folder / "initrd"
    initial.write_bytes(_initial_files(system))
    machine = [*_machine(folder, system), *_boot(system, initial, initiator), *options]
    with socket.socket(socket.AF_UNIX) as commands, commands.makefile(encoding="ascii") as answers:
        with child(machine, merge=True) as console:
            console.wait_for_line("Run /init", timeout_s=BOOT_TIMEOUT_S)
            commands.settimeout(BOOT_TIMEOUT_S)
            commands.connect(str(folder / "commands"))
            assert answers.readline() == "ready\n", console.output
            commands.settimeout(None)
            guest = Guest(console, folder, commands)
            reader = threading.Thread(target=guest.read_answers, args=(answers,))
            reader.start()
            yield guest
        reader.join()


@contextlib.contextmanager
def resumed(folder, initiator):
    """Like `booted`, but continue from the state that a guest in this folder has saved."""
    system = image()
    machine = [*_machine(folder, system), *_boot(system, folder / "initrd", initiator)]
    with socket.socket(socket.AF_UNIX) as commands, commands.makefile(encoding="ascii") as answers:
        with child([*machine, "-incoming", "defer"], merge=True) as console:
            # Connect first, because the guest would exit if it found this channel closed.
            for name in ("commands", "qmp"):
                while not _is_listening(folder / name):
                    assert console.running, console.output
                    time.sleep(0.1)
            commands.connect(str(folder / "commands"))
            guest = Guest(console, folder, commands)
            guest.load()
            reader = threading.Thread(target=guest.read_answers, args=(answers,))
            reader.start()
            yield guest
        reader.join()


def _is_listening(path):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def _machine(folder, system):
    return [
        *(tool(QEMU), "-accel", accelerator(system.kernel), "-cpu", CPU, "-m", MEMORY),
        *("-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"),
        *("-serial", "stdio", "-qmp", f"unix:{folder / 'qmp'},server=on,wait=off"),
        *("-chardev", f"socket,id=commands,path={folder / 'commands'},server=on,wait=off"),
        *("-device", "virtio-serial-pci", "-device", "virtserialport,chardev=commands"),
        *(option for card in range(CARDS) for option in card_options(folder, card)),
    ]


def _boot(system, initial, initiator):
    return [
        *("-kernel", system.kernel, "-initrd", initial),
        *("-drive", f"file={system.root},format=raw,if=virtio,readonly=on"),
        *("-append", f"{KERNEL_OPTIONS} initiator={initiator}"),
    ]


@functools.cache
def accelerator(kernel):
    """Return "kvm" if a kernel starts with it, which an accessible /dev/kvm does not prove."""
    command = [tool(QEMU), "-accel", "kvm", "-nodefaults", "-display", "none", "-no-reboot"]
    options = ["-m", "256", "-kernel", kernel, "-append", "panic=-1"]
    try:  # without a root file system it panics, and with `panic=-1` it resets
        done = subprocess.run([*command, *options], capture_output=True, timeout=4, check=False)
    except subprocess.TimeoutExpired:
        return "tcg"
    return "kvm" if done.returncode == 0 else "tcg"


def _initial_files(system):
    """Return the initramfs, which finds and mounts the root file system."""
    folders = ["dev", "memory", "modules", "packages", "root"]
    files = {"busybox": system.busybox, **{name: _BOOT_FILES / name for name in ("init", "start")}}
    files |= {f"modules/{path.name}": path for path in system.modules}
    entries = [(name, 0o40755, b"") for name in folders]
    entries += [(name, 0o100755, path.read_bytes()) for name, path in files.items()]
    return _cpio([*entries, ("TRAILER!!!", 0, b"")])


def _cpio(entries):
    """Pack names, modes and contents as the kernel reads them ("newc")."""
    archive = bytearray()
    for number, (name, mode, content) in enumerate(entries, start=1):
        fields = [number, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0]
        archive += b"070701" + b"".join(b"%08X" % field for field in fields)
        archive += name.encode() + b"\0"
        archive += bytes(-len(archive) % 4) + content
        archive += bytes(-len(archive) % 4)
    return bytes(archive)
