"""The zip that `make windows-zip` builds. `test_service` installs it."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import zipfile
from dataclasses import replace
from functools import partial
from importlib.metadata import distributions
from pathlib import Path, PurePosixPath
from urllib.request import urlopen

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.bundling import BuildError
from scripts.windows_zip.package import build_zip
from scripts.windows_zip.runtime import PYTHON, PYTHON_VERSION, SITE_PACKAGES
from tests.support.servers.server import Setup
from tests.support.system.process import child
from tests.windows.python import windows_runtime
from tests.windows.shell import run_inside

pytestmark = [
    pytest.mark.slow,
    pytest.mark.external,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform == "win32", reason="the package is built on Linux"),
]

LAUNCHER = "pyiscsi-target.exe"
UNCHECKED_HASH = b"\1\0\0\0"  # PEP 552


@pytest.fixture
def launcher(windows, windows_package):
    """The program, in a directory with a space and a non-ASCII letter in its name."""
    return replace(windows, command=["wine", windows_package / LAUNCHER])


def test_zip_has_one_directory_without_development_files(windows_zip):
    with zipfile.ZipFile(windows_zip) as archive:
        files = [PurePosixPath(name) for name in archive.namelist()]
    assert {file.parts[0] for file in files} == {windows_zip.stem}
    entries = {LAUNCHER, "README.txt", "examples", "licenses", "python"}
    assert {file.parts[1] for file in files} == entries
    examples = {"/".join(file.parts[2:]) for file in files if file.parts[1] == "examples"}
    assert examples == {"hyper-v/Save-Lab.ps1", "hyper-v/Reset-Lab.ps1"}
    assert len({str(file).lower() for file in files}) == len(files)
    assert not {file.suffix for file in files} & {".pdb", ".h", ".lib", ".so", ".pth"}
    unwanted = {"tests", "pip", "pytest", "_tkinter.pyd", "sitecustomize.py", "ucrtbase.dll"}
    assert not {part for file in files for part in file.parts} & unwanted
    assert any(file.name == "PyIscsiTarget.psd1" for file in files)
    checksum = hashlib.sha256(windows_zip.read_bytes()).hexdigest()
    assert Path(f"{windows_zip}.sha256").read_text().split() == [checksum, windows_zip.name]


def test_every_dependency_for_windows_is_included_with_its_license(windows_package):
    wheels = [*distributions(path=[str(windows_package / SITE_PACKAGES)])]
    markers = {"sys_platform": "win32", "platform_system": "Windows", "os_name": "nt", "extra": ""}
    markers |= {"python_version": PYTHON_VERSION, "python_full_version": f"{PYTHON_VERSION}.0"}
    required = {
        canonicalize_name(requirement.name)
        for wheel in wheels
        for requirement in map(Requirement, wheel.requires or ())
        if requirement.marker is None or requirement.marker.evaluate(markers)
    }
    included = {canonicalize_name(wheel.name) for wheel in wheels}
    assert included == required | {"pyiscsi-target"}
    licensed = {
        canonicalize_name(file.parent.name.rpartition("-")[0])
        for file in windows_package.glob("licenses/*/*")
    }
    assert licensed >= included | {"python", "openssl", "libffi", "vc14-runtime", "distlib"}


def test_bytecode_does_not_depend_on_timestamps(windows_package):
    with zipfile.ZipFile(windows_package / "python" / f"{PYTHON}.zip") as library:
        magic = library.read("os.pyc")[:4]
    sources = [one for one in windows_package.rglob("*.py") if "oauthlib" not in one.parts]
    assert len(sources) > 1000
    for source in sources:
        (bytecode,) = source.parent.glob(f"__pycache__/{source.stem}.*.pyc")
        assert bytecode.read_bytes()[:8] == magic + UNCHECKED_HASH, bytecode


@pytest.mark.exhaustive
def test_python_ignores_other_installations_and_loads_every_extension(
    windows, windows_zip, windows_package, tmp_path
):
    python = tmp_path / "python"
    shutil.copytree(windows_package / "python", python, copy_function=os.link)
    (python / f"{PYTHON}._pth").unlink()  # the workarounds for Wine have changed it
    with zipfile.ZipFile(windows_zip) as archive:
        original = archive.read(f"{windows_zip.stem}/python/{PYTHON}._pth")
    (python / f"{PYTHON}._pth").write_bytes(original)
    (tmp_path / f"Python{PYTHON_VERSION.replace('.', '')}/site-packages").mkdir(parents=True)
    variables = dict.fromkeys(
        ("PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE"), windows.path(tmp_path)
    )
    other = replace(
        windows,
        command=["wine", python / "python.exe"],
        environment=windows.environment | variables,
    )
    modules = ", ".join(file.stem for file in python.glob("DLLs/*.pyd"))
    done = run_inside(other, "-c", f"import json, sys, {modules}; print(json.dumps(sys.path))")
    assert done.returncode == 0, done.stdout
    expected = (f"{PYTHON}.zip", "DLLs", "Lib/site-packages")
    assert json.loads(done.stdout) == [windows.path(python / name) for name in expected]


def test_launcher_passes_arguments_and_the_exit_status(windows, launcher, tmp_path):
    image = tmp_path / "Büro 'ą' $x & %PATH%.img"
    done = run_inside(launcher, "disk", "create", windows.path(image), "--size", "1MiB", "--json")
    assert done.returncode == 0, done.stdout
    assert image.exists()
    assert run_inside(launcher, "--unknown-option").returncode == 2


@pytest.mark.exhaustive
def test_piped_output_is_in_the_ansi_code_page_even_in_utf8_mode(windows, tmp_path):
    """The mode is the default from Python 3.15 on."""
    image = tmp_path / "Büro 日.img"
    command = [*windows.command, "-X", "utf8", "-m", "pyiscsi_target", "disk", "create"]
    command += [windows.path(image), "--size", "1MiB"]
    env = os.environ | windows.environment | {"PYTHONUTF8": ""}
    run = partial(subprocess.run, command, env=env, input=b"", capture_output=True)
    name = image.name.encode("cp1252", "backslashreplace")
    assert name in run(check=True).stdout
    assert name in run(check=False).stderr  # the image already exists


@pytest.mark.exhaustive
def test_support_bundle_has_the_dependencies_and_the_memory_size(windows, launcher, tmp_path):
    config, bundle = Setup({}).write(tmp_path), tmp_path / "report.zip"
    done = run_inside(launcher, "report", windows.path(config), "--output", windows.path(bundle))
    assert done.returncode == 0, done.stdout
    with zipfile.ZipFile(bundle) as archive:
        system = json.loads(archive.read("system.json"))
    assert "pydantic" in system["packages"]
    assert system["memory_bytes"] > 1 << 30  # which is assumed if the size is unknown


@pytest.mark.exhaustive
def test_ctrl_c_stops_the_server_behind_the_launcher(windows, windows_package, tmp_path):
    Setup({"data": {"path": "ram:", "size": "1 MiB"}}).write(tmp_path)
    arguments = map(windows.path, (tmp_path / "config.toml", windows_package / LAUNCHER))
    done = run_inside(windows, "-m", "tests.windows.ctrl_c", *arguments)
    assert done.returncode == 0, done.stdout
    assert "event=stopped" in done.stdout


@pytest.mark.exhaustive
def test_web_process_and_backup_job_run_without_compiling(windows, launcher, run, tmp_path):
    package = launcher.command[1].parent
    before = {file: file.stat().st_mtime_ns for file in package.rglob("*")}
    server = {"web": "127.0.0.1:0", "state_dir": "state"}
    Setup({"data": {"path": "data.vhdx", "size": "8 MiB"}}, server=server).write(tmp_path)
    config = windows.path(tmp_path / "config.toml")
    command = [*launcher.command, "serve", config]
    with child(command, env=launcher.environment, merge=True) as process:
        process.wait_for_line(r"event=ready\b", timeout_s=300)
        url = process.wait_for_line(r"http://127\.0\.0\.1:\d+")[0]
        run("schedule", "add", config, "nightly", windows.path(tmp_path / "backups"))
        run("schedule", "run", config, "nightly")
        with urlopen(url, timeout=300) as response:
            assert response.headers.get_content_type() == "text/html"
        run("stop", config)
        assert process.wait(timeout_s=300) == 0
    assert any(tmp_path.glob("backups/*/*/data.*"))
    assert {file: file.stat().st_mtime_ns for file in package.rglob("*")} == before


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("files", "reason"),
    [((), "license"), (("x.dist-info/LICENSE", f"{'long' * 30}.txt"), "longlong")],
)
def test_wheel_that_cannot_be_shipped_leaves_no_zip(tmp_path, files, reason):
    wheel = tmp_path / "pyiscsi_target-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("x.dist-info/METADATA", "Name: x\nVersion: 1.0\n")
        archive.writestr("x.dist-info/RECORD", "\n".join(files))
        for name in files:
            archive.writestr(name, "")
    with pytest.raises(BuildError, match=reason):
        build_zip(windows_runtime(), wheel, tmp_path / "dist")
    assert os.listdir(tmp_path / "dist") == []
