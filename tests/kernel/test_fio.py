"""The fio commands in docs/how-to/measuring.md measure a disk through the Linux initiator."""

import json
import re

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, serving_to
from tests.support.servers.server import ROOT, Setup
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

PAGE = (ROOT / "docs/how-to/measuring.md").read_text(encoding="utf-8")


@pytest.mark.exhaustive
def test_the_job_file_measures_its_four_loads(linux, tmp_path):
    command = re.search(r"^fio .*/dev/sdX.*$", PAGE, re.MULTILINE)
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


@pytest.mark.exhaustive
def test_recipe_runs_its_loads_and_leaves_the_other_files(linux, tmp_path):
    (recipe,) = re.findall(r"^file=.*?(?=^```)", PAGE, re.MULTILINE | re.DOTALL)
    # A count instead of a duration, so that a slow guest also gets a large sample.
    short = recipe.replace("--size=1g", "--size=8m").replace("--time_based --runtime=10", "")
    short = re.sub(r"--name=(\w+)", r"\g<0> --output-format=json --output=/tmp/\1.json", short)
    loads = {"commit": (4096, 1.0, "1"), "oltp": (8192, 0.3, "32")}
    with serving_to(linux, Setup({"data": {"path": "data.img", "size": "64 MiB"}}), tmp_path):
        log_in(linux)
        device = disk(linux)
        linux.run(f"mkfs.ext4 -q {device} && mount {device} /mnt")
        linux.run("mkdir /mnt/data && echo needed > /mnt/data/oltp")
        linux.run(short.strip())
        results = {name: json.loads(linux.run(f"cat /tmp/{name}.json")) for name in loads}
        assert linux.run("grep -r '' /mnt/data") == "/mnt/data/oltp:needed"
        assert linux.run("ls -A /mnt/data") == "oltp"
        linux.run("umount /mnt")
    for name, (size_bytes, write_share, queue_depth) in loads.items():
        (job,) = results[name]["jobs"]
        reads, writes = job["read"]["total_ios"], job["write"]["total_ios"]
        assert (reads + writes) * size_bytes == 8 * MIB
        assert writes / (reads + writes) == pytest.approx(write_share, abs=0.05)
        assert max(job["iodepth_level"], key=job["iodepth_level"].get) == queue_depth
