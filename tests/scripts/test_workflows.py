"""The workflows in .github, which run only on GitHub."""

import re
import tomllib

import pytest
import yaml
from packaging.requirements import Requirement

from tests.support.servers.server import ROOT
from tests.support.system.process import CONDA_TOOLS, run_tool

WORKFLOWS = sorted((ROOT / ".github" / "workflows").glob("*.yml"))


def load(name):
    return yaml.safe_load((ROOT / ".github" / "workflows" / name).read_text(encoding="utf-8"))


def prerequisites(jobs, name):
    """Return the jobs that must succeed before this one starts."""
    needs = jobs[name].get("needs", [])
    if isinstance(needs, str):
        needs = [needs]
    found = set(needs)
    for needed in needs:
        found |= prerequisites(jobs, needed)
    return found


@pytest.mark.slow
def test_actionlint_and_shellcheck_accept_the_workflows():
    assert WORKFLOWS
    path = {"PATH": f"{CONDA_TOOLS}:/usr/bin:/bin"}  # it also checks shell scripts, with shellcheck
    done = run_tool(["actionlint", *WORKFLOWS], check=False, env=path)
    assert done.stdout == ""
    assert done.returncode == 0
    run_tool(["shellcheck", ROOT / ".github/in-debian", ROOT / "scripts/windows/two-nodes/run"])
    run_tool(["shellcheck", ROOT / "scripts/test-other-machine"])


def test_workflows_and_scripts_use_the_required_python():
    files = [ROOT / "Makefile", ROOT / "Dockerfile", ROOT / "scripts/test-other-machine"]
    files += [ROOT / ".github/in-debian", *(ROOT / ".github/workflows").iterdir()]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    for file in files:
        versions = set(re.findall(r"(?<![\d.])3\.1\d\b", file.read_text(encoding="utf-8")))
        assert versions == {project["requires-python"].removeprefix(">=")}, file


def test_release_publishes_after_the_tests_and_to_pypi_last():
    jobs = load("release.yml")["jobs"]
    publishers = {name for name, job in jobs.items() if "permissions" in job}
    assert jobs["tests"]["uses"].endswith("/tests.yml")
    for name in publishers:
        assert prerequisites(jobs, name) >= jobs.keys() - publishers
    assert prerequisites(jobs, "pypi") == jobs.keys() - {"pypi"}


def test_workflows_that_a_release_calls_do_not_cancel_each_other():
    groups = {load(name)["concurrency"]["group"] for name in ("tests.yml", "windows.yml")}
    assert len(groups) == 2


def test_private_repository_skips_the_attestations():
    steps = []
    for job in load("release.yml")["jobs"].values():
        steps += job.get("steps", [])
    conditions = {step.get("if") for step in steps if "attest" in step.get("uses", "")}
    assert conditions == {"${{ !github.event.repository.private }}"}


def test_suites_that_need_debian_and_root_run_in_the_container():
    text = "".join(file.read_text(encoding="utf-8") for file in WORKFLOWS)
    wrappers = re.findall(r"run: (.*)(?:\.ci/run|make test-all)", text)
    assert set(wrappers) == {".github/in-debian "}


def test_nightly_run_removes_every_upper_bound(tmp_path, monkeypatch):
    project = tmp_path / "pyproject.toml"
    project.write_bytes((ROOT / "pyproject.toml").read_bytes())
    steps = load("nightly.yml")["jobs"]["newest"]["steps"]
    [command] = (step["run"] for step in steps if step.get("name") == "Remove the upper bounds")
    monkeypatch.chdir(tmp_path)
    run_tool(["sh", "-ec", command])
    dependencies = tomllib.loads(project.read_text(encoding="utf-8"))["project"]["dependencies"]
    operators = {one.operator for line in dependencies for one in Requirement(line).specifier}
    assert operators == {">="}
