"""Rules for the files that only Docker's own tools read."""

import tomllib

import yaml

from tests.support.servers.server import ROOT


def read(name):
    return (ROOT / name).read_text(encoding="utf-8")


def test_the_build_context_lists_the_packaged_files_without_wildcards():
    lines = read(".dockerignore").splitlines()
    exceptions = [line.removeprefix("!") for line in lines if line.startswith("!")]
    missing = {name for name in exceptions if not (ROOT / name).exists()}
    assert missing <= {".git"}  # a downloaded archive has none
    wheel = tomllib.loads(read("pyproject.toml"))["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert wheel["shared-data"].keys() <= set(exceptions)


def test_the_example_keeps_the_volume_name_of_earlier_releases():
    example = yaml.safe_load(read("examples/docker/compose.yaml"))
    assert example["name"] == "pyiscsi-target"
    assert example["volumes"] == {"data": None}


def test_the_sample_lab_neither_replaces_the_example_nor_runs_next_to_it():
    example = yaml.safe_load(read("examples/docker/compose.yaml"))
    lab = yaml.safe_load(read("compose.yaml"))
    assert lab["name"] != example["name"]
    (service,) = example["services"]
    assert lab["services"]["iscsi"]["container_name"] == f"{example['name']}-{service}-1"
