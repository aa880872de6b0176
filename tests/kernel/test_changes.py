"""The administrator changes the disks, the secret and the access rules while a host writes."""

import re

import pytest

from tests.kernel.administration import command, secret_file
from tests.kernel.guest import LINUX, TEST_TIMEOUT_S
from tests.kernel.open_iscsi import CHAP, disk, log_in, serving_to, wait_for_writes
from tests.support.servers.server import Setup, events

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

OLD_SECRET = "secret-of-linux"


@pytest.mark.exhaustive
def test_load_continues_until_the_host_is_denied(linux, tmp_path):
    setup = Setup(
        {"data": {"path": "ram:", "size": "64 MiB"}},
        target={
            "initiators": [LINUX, "iqn.2026-11.example.test:other"],
            "chap": {"user": "linux", "secret_file": secret_file(tmp_path, OLD_SECRET)},
        },
    )
    settings = {
        f"{CHAP}authmethod": "CHAP",
        f"{CHAP}username": "linux",
        f"{CHAP}password": OLD_SECRET,
        "node.session.timeo.replacement_timeout": "5",
    }
    config = tmp_path / "config.toml"
    with serving_to(linux, setup, tmp_path) as server:
        log_in(linux, settings)
        device = disk(linux)
        load = linux.start(
            f"fio --name=load --filename={device} --rw=randrw --bs=16k --direct=1 --size=32M"
            " --verify=crc32c --rate_iops=50 --time_based --runtime=1000"
        )
        wait_for_writes(linux, device, mebibytes=2)

        text = config.read_text(encoding="utf-8")
        text = text.replace("[targets.", '[disks.more]\npath = "ram:"\nsize = "1 MiB"\n\n[targets.')
        text = re.sub(r"^luns = .*", 'luns = { 0 = "data", 1 = "more" }', text, flags=re.MULTILINE)
        config.write_text(text, encoding="utf-8")
        command("reload", config)
        linux.run("iscsiadm -m session --rescan")
        assert linux.run(f"blockdev --getsize64 {disk(linux, 1)}") == str(1 << 20)

        command("target", "secret", config)
        wait_for_writes(linux, device, mebibytes=4)
        assert not load.answer.done()
        assert len(events(server.process, "login")) == 1, "the session was interrupted"

        command("deny", config, LINUX)
        status, output = load.wait(check=False)
        assert status != 0, output
        assert "Input/output error" in output
        server.process.wait_for_line("event=login_denied")
