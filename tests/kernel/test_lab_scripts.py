"""Save-Lab and Reset-Lab rewind a cluster of two Linux guests, which stand in for Hyper-V's."""

import time
from contextlib import ExitStack, closing

import pytest

from pyiscsi_target.admin.control import ask
from tests.kernel.guest import booted, resumed
from tests.kernel.open_iscsi import disk, log_in
from tests.kernel.test_failover import REGISTRANTS_MAY_WRITE, register, take_over
from tests.kernel.test_reset import ROUNDS, SHARED, checksum
from tests.powershell.hyper_v import Machine, hyper_v
from tests.powershell.session import running_powershell
from tests.support.servers.server import serving

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.exhaustive]

LAB = "-VMName owner, survivor -Checkpoint demo -Config $config"
ALERT_TIMEOUT_S = 60  # much less than the ten minutes for which lost connections are remembered


class LinuxMachine(Machine):
    """A guest with one checkpoint, which is the state that it has saved.

    As with Hyper-V, a machine that is saved or turned off leaves its connections open and silent.
    Its QEMU therefore only stops, and exits when the machine next starts from the checkpoint.
    """

    def __init__(self, name, directory, portal):
        super().__init__(name)
        self._arguments = directory / name, f"iqn.2026-11.example.test:{name}"
        self._is_restored = False
        self._qemu = ExitStack()
        self.guest = self._qemu.enter_context(booted(*self._arguments))
        self.guest.connect(portal)

    def close(self):
        self._qemu.close()

    def pause(self):
        super().pause()
        self.guest.stop()

    def save(self):
        super().save()
        self.guest.save()

    def turn_off(self):
        super().turn_off()
        self.guest.stop()

    def restore_checkpoint(self, name):
        super().restore_checkpoint(name)
        self._is_restored = True

    def start(self):
        assert self.state == "Saved", "the checkpoint has no memory"
        if self._is_restored:
            self._qemu.close()
            self.guest = self._qemu.enter_context(resumed(*self._arguments))
        else:
            self.guest.resume()
        self._is_restored = False
        super().start()


def build_cluster(owner, survivor):
    for guest in (owner, survivor):
        log_in(guest)
    device = register(owner, "0xa")
    register(survivor, "0xb")
    owner.run(f"sg_persist --out --reserve --param-rk=0xa {REGISTRANTS_MAY_WRITE} {device}")
    owner.run(f"mkfs.ext4 -q -E lazy_itable_init=0 {device} && mount {device} /mnt")
    owner.run("echo start > /mnt/log && sync")


def fail_over(owner, survivor, line):
    """Let the owner write, pull its plug, and continue on the survivor."""
    owner.guest.run(f"echo {line} >> /mnt/log && sync /mnt/log")
    owner.turn_off()
    device = disk(survivor.guest)
    take_over(survivor.guest, "0xb", "0xa", device)
    survivor.guest.run(f"blockdev --flushbufs {device} && mount {device} /mnt")
    assert survivor.guest.run("cat /mnt/log") == f"start\n{line}"
    survivor.guest.run("echo survivor >> /mnt/log && sync")


def remaining_alerts(state_directory):
    deadline_s = time.monotonic() + ALERT_TIMEOUT_S
    while (alerts := ask(state_directory, "status")["problems"]) and time.monotonic() < deadline_s:
        time.sleep(0.5)
    return alerts


@pytest.mark.timeout(2400)
def test_every_reset_returns_to_the_same_owner_and_data_without_an_alert(tmp_path):
    with (
        serving(SHARED, tmp_path) as server,
        closing(LinuxMachine("owner", tmp_path, server.portal)) as owner,
        closing(LinuxMachine("survivor", tmp_path, server.portal)) as survivor,
        running_powershell() as powershell,
        hyper_v(powershell, [owner, survivor]) as host,
    ):
        powershell.run("", config=tmp_path / "config.toml")
        build_cluster(owner.guest, survivor.guest)
        expected = checksum(survivor.guest)
        host.run(f"Save-Lab {LAB}")

        started_s = time.monotonic()
        for number in range(1, ROUNDS + 1):
            fail_over(owner, survivor, f"round {number}")
            assert checksum(survivor.guest) != expected
            host.run(f"Reset-Lab {LAB} -Confirm:$false")
            for guest in (owner.guest, survivor.guest):
                assert checksum(guest) == expected
                assert "Key=0xa" in guest.run(f"sg_persist --read-reservation {disk(guest)}")
            assert remaining_alerts(tmp_path / "state") == []
            print(f"Round {number} ended after {time.monotonic() - started_s:.0f} s.")
        assert len(server.process.matches(r"event=failover\b")) == ROUNDS
