"""Two nodes in QEMU, with the addresses of the examples, and the cables between them.

All cables end in a QEMU without a machine. The first card of each node is also connected to this
host, which reaches one port of the cluster's address.
"""

import contextlib
import itertools
import json
import re
import socket
import threading

from tests.kernel.guest import QEMU, Guest
from tests.support.system.process import child, tool

NODES = ("node1", "node2")
BOOT_TIMEOUT_S = 600  # emulated, on a busy machine


@contextlib.contextmanager
def switch(folder, port, *network, cards=1):
    """Connect the nodes to each other. Yields the port of this host that leads to theirs.

    `network`: more options of QEMU for the network that has this host.
    """
    forward = f"hostfwd=tcp:127.0.0.1:0-192.0.2.20:{port}"
    outside = ",".join(["user,id=outside,net=192.0.2.0/24,ipv6=off,restrict=on", forward, *network])
    networks = ["-netdev", outside, "-netdev", "hubport,id=hub-outside,hubid=0,netdev=outside"]
    for card, node in itertools.product(range(cards), NODES):
        name = f"{node}-{card}"
        cable = f"addr.type=unix,addr.path={folder / name}"
        networks += ["-netdev", f"stream,id={name},server=on,{cable}"]
        networks += ["-netdev", f"hubport,id=hub-{name},hubid={card},netdev={name}"]
    control = ["-qmp", f"unix:{folder / 'switch'},server=on,wait=off"]
    machine = [tool(QEMU), "-machine", "none", "-nodefaults", "-display", "none"]
    with child([*machine, *control, *networks], merge=True) as process:
        # A warning that follows the setup of all networks.
        process.wait_for_line("hub 0 with no nics")
        yield _forwarded_port(folder / "switch")


def _forwarded_port(control):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(30)
        connection.connect(str(control))
        with connection.makefile("rw") as lines:
            lines.readline()  # the greeting
            question = {"command-line": "info usernet"}
            for name, values in (("qmp_capabilities", {}), ("human-monitor-command", question)):
                lines.write(json.dumps({"execute": name, "arguments": values}) + "\n")
                lines.flush()
                answer = json.loads(lines.readline())
    found = re.search(r"HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)", answer["return"])
    assert found, answer
    return int(found[1])


@contextlib.contextmanager
def node(disks, folder, name, accelerator, *more, cards=1):
    """Run a node during the block, discarding writes to its first disk.

    `more` has additional QEMU options.
    """
    commands_path, number = folder / f"{name}.commands", name.removeprefix("node")
    machine = [
        *(tool(QEMU), "-accel", accelerator, "-cpu", "max", "-m", "1024"),
        *("-nodefaults", "-no-user-config", "-display", "none", "-serial", "stdio"),
        *("-kernel", disks / "kernel", "-initrd", disks / "initrd"),
        "-append",
        f"console=ttyS0 net.ifnames=0 quiet systemd.show_status=0 node={name} number={number}",
        "-drive",
        f"file={disks / 'root.ext4'},format=raw,if=virtio,snapshot=on,cache=unsafe",
        *(option for card in range(cards) for option in _card(folder, name, card)),
        *("-chardev", f"socket,id=commands,path={commands_path},server=on,wait=off"),
        *("-device", "virtio-serial-pci", "-device", "virtserialport,chardev=commands"),
        *("-device", "virtio-rng-pci", *more),
    ]
    with (
        socket.socket(socket.AF_UNIX) as commands,
        commands.makefile(encoding="ascii") as answers,
        child(machine, merge=True) as console,
    ):
        _connect(commands, commands_path)
        commands.settimeout(BOOT_TIMEOUT_S)
        assert answers.readline() == "ready\n", console.output
        commands.settimeout(None)
        guest = Guest(console, folder, commands)
        threading.Thread(target=guest.read_answers, args=(answers,), daemon=True).start()
        yield guest


def _card(folder, name, card):
    cable = f"stream,id=net{card},server=off,addr.type=unix,addr.path={folder / f'{name}-{card}'}"
    address = f"52:54:00:00:0{card}:1{name[-1]}"
    return ["-netdev", cable, "-device", f"virtio-net-pci,netdev=net{card},mac={address}"]


def _connect(commands, path):
    """Connect as soon as QEMU listens."""
    while True:
        try:
            return commands.connect(str(path))
        except FileNotFoundError, ConnectionRefusedError:
            threading.Event().wait(0.1)
