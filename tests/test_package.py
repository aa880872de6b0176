"""What a build contains, and its version."""

import re
import subprocess
import sys
import zipfile
from email import message_from_bytes

import pytest

from pyiscsi_target.cli.powershell import MODULE_DIRECTORY
from tests.support.servers.server import ROOT
from tests.support.system.archives import unpack
from tests.support.system.process import run_tool

IDENTITY = ["-c", "user.name=lab", "-c", "user.email=lab@example.test"]


def git(folder, *arguments):
    return run_tool(["git", "-C", folder, *IDENTITY, *arguments]).stdout


def build(source, into):
    """Build the sdist, and return the wheel that is built from it."""
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", into, source]
    subprocess.run(command, check=True, capture_output=True)
    (wheel,) = into.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The source without git metadata, as a user downloads it."""
    if not (ROOT / ".git").exists():
        return ROOT
    folder = tmp_path_factory.mktemp("source")
    run_tool(["git", "-C", ROOT, "archive", "HEAD", "-o", folder / "source.tar"])
    unpack(folder / "source.tar", folder / "source")
    return folder / "source"


@pytest.mark.exhaustive
def test_source_archive_builds_a_complete_wheel(archive, tmp_path):
    wheel = build(archive, tmp_path)
    version = wheel.name.split("-")[1]
    assert re.match(r"\d+\.\d+\.\d+", version)
    run_tool([sys.executable, "-m", "twine", "check", "--strict", *tmp_path.iterdir()])
    with zipfile.ZipFile(wheel) as files:
        data = [name.partition(".data/data/")[2] for name in files.namelist()]
        metadata = message_from_bytes(files.read(f"pyiscsi_target-{version}.dist-info/METADATA"))
        (man_page,) = (name for name in files.namelist() if name.endswith("pyiscsi-target.1"))
        module = (path for path in MODULE_DIRECTORY.rglob("*") if path.is_file())
        assert {path.relative_to(ROOT).as_posix() for path in module} <= {*files.namelist()}
        assert repr(version).encode() in files.read("pyiscsi_target/_version.py")
        assert b".SS disk create [OPTIONS] [CONFIG] PATH" in files.read(man_page)
    assert {
        "share/man/man1/pyiscsi-target.1",
        "share/pyiscsi-target/alerts.yml",
        "share/pyiscsi-target/grafana.json",
        "share/pyiscsi-target/lab.toml",
    } <= {*data}
    readme = str(metadata.get_payload())
    assert readme.lstrip().startswith("# pyiscsi-target")
    assert not re.findall(r"\]\((?!https?:)", readme)  # relative links break on a package index


@pytest.mark.slow
def test_version_of_a_build_follows_commits_and_tags(tmp_path):
    git(tmp_path, "init", "--quiet")
    for name in ("pyproject.toml", "README.md"):
        (tmp_path / name).write_bytes((ROOT / name).read_bytes())
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--quiet", "-m", "one")
    versions = [_version(tmp_path)]
    git(tmp_path, "tag", "v0.2.0")
    versions.append(_version(tmp_path))
    git(tmp_path, "commit", "--quiet", "--allow-empty", "-m", "two")
    versions.append(_version(tmp_path))
    assert versions == ["0.2.0.dev1", "0.2.0", "0.2.1.dev1"]


def _version(checkout):
    """Return the version of a build, without the commit."""
    command = [sys.executable, "-m", "hatchling", "version"]
    built = subprocess.run(command, cwd=checkout, check=True, capture_output=True, text=True)
    return built.stdout.strip().partition("+")[0]
