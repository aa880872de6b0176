"""The Debian package under a real systemd."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.system.qemu import writing

pytestmark = [pytest.mark.exhaustive, pytest.mark.external, pytest.mark.timeout(1800)]

HOME = "/var/lib/pyiscsi-target"
PYTHON = "/usr/lib/pyiscsi-target/bin/python"
NODE = f"{PYTHON} /node.py"
OWN_UNIT = "/etc/systemd/system/pyiscsi-target.service"
TARGET = "iqn.2026-01.example:lab"
URL = f"iscsi://127.0.0.1/{TARGET}/0"
PURGE = "apt-get purge --yes pyiscsi-target"


def state(machine):
    return machine.service("UnitFileState"), machine.service("ActiveState")


@pytest.mark.parametrize("machine", ["bookworm", "trixie"], indirect=True)
def test_install_set_up_upgrade_under_load_and_purge(machine, packages):
    shutil.copy(Path(__file__).with_name("node.py"), machine.root)
    link = re.search(r"https://\S+#setup=\S+", machine.install(packages[0]))[0]
    assert state(machine) == ("enabled", "active")
    machine.run(f"{NODE} set-up '{link}'")
    machine.run("pyiscsi-target disk attach /srv/iscsi/second.vhdx --create --size 16MiB")
    machine.run(
        "pyiscsi-target schedule add nightly /mnt/backups && pyiscsi-target schedule run nightly"
    )
    assert "sudo" in machine.run("runuser -u nobody pyiscsi-target status", succeeds=False)

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(machine.command(f"{NODE} write"), **pipes) as node:
        assert node.stdout.readline() == "writing\n"
        old_pid = machine.service("MainPID")
        machine.install(packages[1])
        output = node.communicate()[0]
    assert node.returncode == 0, output
    assert json.loads(output)["writes"] > 0
    assert json.loads(output)["logins"] >= 1
    assert machine.service("MainPID") not in ("0", old_pid)
    status = json.loads(machine.run("pyiscsi-target status --json"))
    assert [disk["ready"] for disk in status["disks"]] == [True, True]

    machine.run("systemctl stop pyiscsi-target")
    contents = f"find {HOME} /srv /mnt -type f -exec sha256sum {{}} + | sort"
    before = machine.run(contents)
    machine.run(PURGE)
    assert machine.run(contents) == before
    assert machine.run("find /usr /etc -name '*pyiscsi*'") == ""


def test_upgrade_restarts_neither_a_ram_disk_nor_a_stopped_service(machine, packages):
    machine.install(packages[0])
    machine.run("pyiscsi-target disk attach ram: --size 8MiB --name scratch --no-target")
    pid = machine.service("MainPID")
    assert '"scratch"' in machine.install(packages[1])
    assert machine.service("MainPID") == pid
    machine.run("systemctl stop pyiscsi-target")
    machine.install(packages[1])
    assert state(machine) == ("enabled", "inactive")

    machine.run("systemctl start pyiscsi-target && apt-get remove --yes pyiscsi-target")
    assert machine.service("ActiveState") == "inactive"
    machine.install(packages[1])
    assert state(machine) == ("enabled", "active")


@pytest.mark.parametrize("machine", ["bookworm", "trixie"], indirect=True)
def test_previous_release_is_upgraded_while_qemu_writes(machine, packages, previous_package):
    machine.install(previous_package)
    machine.run(f"pyiscsi-target target add {TARGET} --allow 127.0.0.1")
    machine.run("pyiscsi-target disk add data 64MiB")
    pid = machine.service("MainPID")
    with writing(URL, within=machine.in_network):
        machine.install(packages[0])
    assert machine.run(f"readlink /proc/{machine.service('MainPID')}/exe") == PYTHON
    assert machine.service("MainPID") != pid
    assert not re.search("Traceback|level=error", machine.run("journalctl -u pyiscsi-target"))
    assert machine.run("dpkg --verify pyiscsi-target") == ""


def test_previous_release_keeps_serving_a_ram_disk_until_it_is_restarted(
    machine, packages, previous_package
):
    """The upgrade removes the libraries for that server's Python."""
    machine.install(previous_package)
    machine.run(f"pyiscsi-target target add {TARGET} --allow 127.0.0.1")
    machine.run("pyiscsi-target disk attach ram: --size 64MiB --name scratch")
    pid = machine.service("MainPID")
    with writing(URL, within=machine.in_network):
        assert '"scratch"' in machine.install(packages[0])
    assert machine.service("MainPID") == pid
    machine.run("pyiscsi-target health && systemctl restart pyiscsi-target")
    assert not re.search("Traceback|level=error", machine.run("journalctl -u pyiscsi-target"))


@pytest.mark.parametrize("loses_file", [False, True])
def test_previous_release_is_restarted_unless_it_has_the_only_copy_of_a_disk(
    machine, packages, previous_package, loses_file
):
    image = "/srv/iscsi/data.img"
    machine.install(previous_package)
    machine.run(f"pyiscsi-target disk attach {image} --create --size 1MiB --no-target")
    machine.run(f"printf precious | dd of={image} conv=notrunc")
    pid = machine.service("MainPID")
    if loses_file:
        machine.run(f"rm {image}")
    output = machine.install(packages[0])
    if loses_file:
        assert machine.service("MainPID") == pid
        assert "disk rescue" in output
        assert "Do not stop" in machine.run("pyiscsi-target backup /mnt/backups", succeeds=False)
        machine.run("pyiscsi-target stop --dry-run", succeeds=False)
        alerts = machine.run("pyiscsi-target status")
        machine.run(re.search(r"pyiscsi-target disk rescue .*", alerts)[0])
        machine.run("pyiscsi-target stop --dry-run && systemctl restart pyiscsi-target")
    assert machine.service("MainPID") not in ("0", pid)
    assert "Health:" in machine.run("pyiscsi-target status")
    assert machine.run(f"head --bytes 8 {image}") == "precious"


def test_service_is_not_started_against_the_administrators_setup(machine, packages):
    listen = "import socket, time; s = socket.create_server(('', 3260)); time.sleep(3600)"
    machine.run(f'systemd-run --unit other python3 -c "{listen}"')
    assert "3260" in machine.install(packages[0])
    assert state(machine) == ("disabled", "inactive")
    machine.run(f"systemctl stop other; {PURGE}; systemctl mask pyiscsi-target")

    machine.install(packages[0])
    machine.run("systemctl unmask pyiscsi-target")
    machine.install(packages[1])
    assert state(machine) == ("disabled", "inactive")

    unit = r"[Service]\nExecStart=/bin/sleep 3600\n[Install]\nWantedBy=multi-user.target\n"
    machine.run(f"{PURGE}; printf '{unit}' >{OWN_UNIT}; systemctl enable --now pyiscsi-target")
    pid = machine.service("MainPID")
    assert OWN_UNIT in machine.install(packages[0])
    assert "Missing argument" in machine.run("pyiscsi-target status", succeeds=False)
    machine.run(PURGE)
    assert (machine.service("MainPID"), *state(machine)) == (pid, "enabled", "active")


def test_without_systemd_the_printed_command_serves_the_config(machine, packages):
    hidden = "mount -t tmpfs none /run/systemd"
    output = machine.run(f"unshare --mount sh -ec '{hidden}; dpkg -i /packages/{packages[0].name}'")
    assert machine.service("ActiveState") == "inactive"
    command = re.search(r"sudo (pyiscsi-target serve .*)", output)[1]
    machine.run(f"systemd-run --unit by-hand {command}")
    machine.run("timeout 120 sh -c 'until pyiscsi-target health; do sleep 1; done'")


def test_root_commands_grant_only_the_paths_in_their_arguments(machine, packages):
    def attach(arguments, **options):
        return machine.run(f"pyiscsi-target disk attach --no-target {arguments}", **options)

    def can(script):
        machine.run(f"runuser -u pyiscsi-target -- sh -ec '{script}'")

    machine.install(packages[0])
    machine.run(
        "mkdir -p /mnt/shared /mnt/other /mnt/private/disks /home/me; chmod 700 /mnt/private;"
        "cd /mnt; truncate -s 8M shared/a.img shared/b.img private/disks/c.img /var/d.img;"
        "pyiscsi-target disk snapshot old shared/a.img;"
        "pyiscsi-target disk create other/base.vhdx --size 8MiB"
    )
    owners = "stat -c '%n %u %g %a' /mnt/* /mnt/*/* /etc /var /var/d.img /home/me"
    before = machine.run(owners)
    assert "will be allowed" in attach("/mnt/shared/a.img --dry-run")
    assert "system directory" in attach("/var/d.img", succeeds=False)
    assert "home directory" in attach("/home/me/e.img --size 8MiB", succeeds=False)
    can(f"ln -s /mnt/shared {HOME}/link")
    assert "link" in attach(f"{HOME}/link/a.img", succeeds=False)
    can(f'echo "[disks.b]\npath = \\"/mnt/shared/b.img\\"" >>{HOME}/config.toml')
    assert "sudo chown" in machine.run("pyiscsi-target reload", succeeds=False)
    attach("/mnt/shared/a.img", succeeds=False)  # the server rejects disk "b"
    assert machine.run(owners) == before
    can(f"sed -i /disks.b/,+1d {HOME}/config.toml")

    attach("/mnt/shared/a.img")
    machine.run("pyiscsi-target disk snapshot new a; pyiscsi-target disk delete-snapshot old a")
    can("! rm -f /mnt/shared/b.img && ! test -w /mnt/shared/b.img")
    for command in ("add one 8MiB --directory /mnt/one/new", "attach /mnt/two/two.img --size 8MiB"):
        command, before = f"pyiscsi-target disk {command} --no-target", machine.run(owners)
        assert "will be allowed" in machine.run(f"{command} --dry-run")
        assert machine.run(owners) == before
        machine.run(command)
    can("test -O /mnt/one/new/one.vhdx && test -O /mnt/two/two.img")
    attach("/srv/child.vhdx --create --parent /mnt/other/base.vhdx")
    machine.run("systemd-tmpfiles --create --boot --prefix /srv")
    can("test -w /srv && ! test -w /mnt/other/base.vhdx && ! test -w /mnt/other")
    error = attach("/mnt/private/disks/c.img", succeeds=False)
    machine.run(error.rpartition("run: sudo ")[2])
    attach("/mnt/private/disks/c.img")
    assert machine.run("id -Gn pyiscsi-target") == "pyiscsi-target"


def test_hints_lead_back_to_the_service_after_root_has_replaced_its_config(machine, packages):
    def follow_hint(command):
        machine.run(machine.run(command, succeeds=False).rpartition("run: sudo ")[2])

    machine.install(packages[0])
    machine.run("pyiscsi-target target add lab --allow 127.0.0.1")
    machine.run("pyiscsi-target disk add data 8MiB")
    for command in ("pyiscsi-target check", "runuser -u pyiscsi-target pyiscsi-target serve"):
        machine.run(f"chown root: {HOME}/config.toml")
        follow_hint(f"{command} {HOME}/config.toml")
        assert "OK" in machine.run("pyiscsi-target check")
    machine.run(f"chown root: {HOME}/config.toml; chmod 644 {HOME}/config.toml")
    machine.run(
        "pyiscsi-target notification add hook --service webhook --stdin <<E\nhttp://localhost/\nE"
    )
    for command in ("status", "validate"):
        machine.run("systemctl stop pyiscsi-target")
        follow_hint(f"pyiscsi-target {command}")
        assert machine.service("ActiveState") == "active"
    output = machine.run("cd /root; pyiscsi-target serve", succeeds=False)
    assert 'a separate server from service "pyiscsi-target"' in output


@pytest.mark.parametrize("mode", ["644", "600"])
def test_config_that_root_wrote_before_the_installation_is_served(machine, packages, mode):
    home = machine.root / HOME.lstrip("/")
    (home / "other").mkdir(parents=True)
    (home / "secret").write_text("a-secret-of-16-b")
    config = '[disks.data]\npath = "data.vhdx"\nsize = "8 MiB"\n'
    config += '[targets."iqn.2026-11.lab.example:lab"]\nluns = { 0 = "data" }\n'
    config += 'initiators = ["127.0.0.1"]\n'
    if mode == "600":
        config += 'chap = { user = "node", secret_file = "secret" }\n'
    (home / "config.toml").write_text(config)
    machine.run(f"chmod 755 {HOME}; chmod {mode} {HOME}/config.toml {HOME}/secret")
    output = machine.install(packages[0])
    owners = machine.run(f"cd {HOME}; stat -c %U . config.toml secret other")
    assert owners.split() == ["pyiscsi-target", "root", "root", "root"]
    if mode == "600":
        machine.run(re.search(r"sudo chown .*", output)[0])
        output = machine.run("pyiscsi-target check", succeeds=False)  # now it finds the secret
        machine.run(re.search(r"sudo chown .*", output)[0])
        machine.run("systemctl enable --now pyiscsi-target")
    assert state(machine) == ("enabled", "active")
    machine.run("pyiscsi-target health")


def test_generated_unit_serves_from_a_path_with_an_equals_sign(machine, packages):
    machine.install(packages[0])
    assert machine.service("OOMPolicy") == "continue"
    machine.run("systemctl stop pyiscsi-target; mkdir /srv/lab /opt/a=b")
    machine.run("ln -s /usr/bin/pyiscsi-target /opt/a=b/")
    machine.run("pyiscsi-target init /srv/lab/config.toml --allow 127.0.0.1")
    generate = (
        "import sysconfig; from pyiscsi_target.cli import main;"
        " sysconfig.get_path = lambda name: '/opt/a=b'; main()"
    )
    machine.run(f'{PYTHON} -c "{generate}" systemd /srv/lab/config.toml >{OWN_UNIT}')
    machine.run("systemctl daemon-reload && systemctl start pyiscsi-target")
    assert "/opt/a=b" in machine.service("ExecStart")
    machine.run("systemctl reload pyiscsi-target && journalctl --sync")
    assert "reloaded" in machine.run("journalctl --identifier pyiscsi-target")
