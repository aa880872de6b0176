import errno
import os

from pyiscsi_target.util.os_errors import VOLUME, reason


def error(number, path):
    return OSError(number, os.strerror(number), str(path))


def test_a_missing_permission_names_the_owner_of_the_folder(monkeypatch, tmp_path):
    owner = tmp_path.stat().st_uid
    missing = tmp_path / "state" / "lock"
    assert reason(error(errno.EACCES, missing)) == "Permission denied"
    monkeypatch.setattr(os, "getuid", lambda: owner + 1)
    assert f"; {tmp_path} belongs to user {owner}, " in reason(error(errno.EACCES, missing))
    assert reason(error(errno.ENOENT, missing)) == "No such file or directory"


def test_missing_container_volume_error_explains_how_to_mount_it(monkeypatch, tmp_path):
    monkeypatch.setenv(VOLUME, str(tmp_path))
    for number in (errno.ENOENT, errno.EACCES, errno.EROFS):
        assert f"--volume DIRECTORY:{tmp_path}" in reason(error(number, tmp_path / "config.toml"))
    monkeypatch.setenv(VOLUME, "/proc")  # something is mounted there
    assert reason(error(errno.ENOENT, tmp_path / "x.toml")) == "No such file or directory"
