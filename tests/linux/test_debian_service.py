"""The account that serves a config comes from root's unit."""

import os
import sys

import pytest

from pyiscsi_target.cli.systemd import packaged_unit, unit_of
from pyiscsi_target.config.load import load_config
from pyiscsi_target.linux import debian_service, unit_files
from pyiscsi_target.linux.debian_service import is_installed, service_of
from tests.support.system.capabilities import CHOWN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd")

UNIT = "pyiscsi-target.service"
NOBODY = 65534


@pytest.fixture
def etc(tmp_path, monkeypatch):
    """The directory of an administrator's units, on a system that has the package."""
    import pwd

    etc, lib = tmp_path / "etc", tmp_path / "lib"
    (etc / f"{UNIT}.d").mkdir(parents=True)
    lib.mkdir()
    (lib / UNIT).write_text(packaged_unit())
    entry = pwd.struct_passwd(("pyiscsi-target", "x", 999, 998, "", "/var/lib/pyiscsi-target", ""))
    real = pwd.getpwnam
    monkeypatch.setattr(pwd, "getpwnam", lambda name: entry if name == entry[0] else real(name))
    monkeypatch.setattr(unit_files, "DIRECTORIES", (etc, lib))
    monkeypatch.setattr(debian_service, "UNIT", lib / UNIT)
    return etc


@pytest.mark.parametrize(
    ("old", "new", "is_packaged"),
    [
        ("CPUWeight=400", "CPUWeight=100", True),
        (" serve ", " serve \\\n# a comment\n --log-level debug ", True),
        ("User=pyiscsi-target", "User=nobody", False),
        ("User=pyiscsi-target", "", False),
        ("/usr/lib/pyiscsi-target/bin/", "/opt/pipx/bin/", False),
        ("/var/lib/pyiscsi-target/config.toml", "/srv/lab.toml", False),
    ],
)
def test_a_copy_is_the_packages_unit_if_user_program_and_config_match(etc, old, new, is_packaged):
    (etc / UNIT).write_text(packaged_unit().replace(old, new))
    assert is_installed() == is_packaged


def test_drop_ins_change_the_account_and_a_mask_does_not(etc):
    (etc / UNIT).symlink_to(os.devnull)
    (etc / f"{UNIT}.d/a.conf").write_text("[Service]\nSupplementaryGroups=7 root\n")
    service = service_of(debian_service.CONFIG)
    assert (service.uid, service.groups, service.is_packaged) == (999, (998, 7, 0), True)
    (etc / f"{UNIT}.d/b.conf").write_text("[Service]\nUser=\n")
    assert service_of(debian_service.CONFIG) is None


@pytest.mark.parametrize(("user", "expected"), [(NOBODY, NOBODY), (0, None)])
def test_a_generated_unit_decides_whoever_owns_the_config(etc, tmp_path, user, expected):
    config = tmp_path / 'my 100% "lab".conf'
    config.touch()
    unit = unit_of(load_config(config), config).replace(f"User={os.getuid()}", f"User={user}")
    (etc / "lab.service").write_text(unit)
    (tmp_path / "link").symlink_to(config)
    for name in (config, tmp_path / "link", etc / ".." / config.name):
        assert getattr(service_of(name), "uid", None) == expected
    assert service_of(tmp_path / "other.toml") is None


def test_a_service_cannot_claim_another_config_with_a_link(etc, tmp_path):
    own, other = tmp_path / "own.toml", tmp_path / "other.toml"
    own.symlink_to(other)
    if own.lstat().st_uid == 0:  # root's links are trusted
        CHOWN.require()
        os.lchown(own, NOBODY, NOBODY)
    (etc / "lab.service").write_text(
        f"[Service]\nUser=nobody\nExecStart=pyiscsi-target serve {own}"
    )
    assert service_of(own).unit == "lab.service"
    assert service_of(other) is None
