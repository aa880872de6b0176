"""The fio command in docs/how-to/performance.md measures a disk through the Linux initiator."""

import re

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, serving_to
from tests.support.servers.server import ROOT, Setup
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]


@pytest.mark.exhaustive
def test_the_job_file_measures_its_four_loads(linux, tmp_path):
    page = (ROOT / "docs/how-to/performance.md").read_text(encoding="utf-8")
    command = re.search(r"^fio .*/dev/sdX.*$", page, re.MULTILINE)
    assert command
    jobs = (ROOT / "examples" / "disk.fio").read_text(encoding="utf-8")
    short = jobs.replace("runtime=10", "runtime=1")
    assert short != jobs
    content = b"data that somebody needs".ljust(512) * 16384
    (tmp_path / "data.img").write_bytes(content)
    with serving_to(linux, Setup({"data": {"path": "data.img"}}), tmp_path):
        log_in(linux)
        fio = command[0].replace("/dev/sdX", disk(linux))
        output = linux.run(f"cd /tmp && cat > disk.fio << 'END'\n{short}\nEND\n{fio}")
    assert re.findall(r"^(\S+): \(groupid", output, re.MULTILINE) == [
        "4k-1",
        "4k-32",
        "64k-8",
        "1m-4",
    ]
    assert len(re.findall(r"read: IOPS=[1-9]", output)) == 4
    assert "clat percentiles" in output  # the manual refers to this line
    assert len(content) == 8 * MIB
    assert (tmp_path / "data.img").read_bytes() == content
