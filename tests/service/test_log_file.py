"""The log file of the Windows service."""

from pyiscsi_target.service.log_file import LogFile


def test_the_log_is_limited_and_keeps_the_latest_lines(tmp_path):
    path = tmp_path / "lab.log"
    lines = [f"line {number:04}\n" for number in range(95)]
    with LogFile(path, size_max_bytes=100) as log:
        for line in lines:
            log.write(line)
    assert (tmp_path / "lab.log.1").read_text() + path.read_text() == "".join(lines[80:])
    assert len(list(tmp_path.iterdir())) == 2
