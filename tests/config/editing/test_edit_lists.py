"""An edit of `initiators` is saved in every ordinary layout, or it changes nothing."""

import itertools
import tomllib

import pytest
from click.testing import CliRunner
from tomlkit.items import AoT, Array

from pyiscsi_target.cli import main
from pyiscsi_target.config.editing.edit import set_nested_key
from pyiscsi_target.config.editing.edit_lists import (
    add_initiators,
    move_initiator,
    remove_initiator,
    replace_initiators,
    rule_table,
    written_entries,
)
from pyiscsi_target.config.editing.toml_layout import dump_toml, parse_toml
from pyiscsi_target.config.load import load_config
from tests.support.servers.shipped_configs import shipped_config

TARGET = "iqn.2026-11.lab.example:cluster"
HEADER = f'[targets."{TARGET}"]\n'
OLD = ["10.0.0.0/8", "::1", "iqn.2026-11.test:a", "iqn.2026-11.test:b"]
NEW = ["iqn.2026-11.test:c", "192.0.2.1"]
ARRAYS = [
    "[%s, %s, %s, %s]",
    "[ %s,%s,%s,%s, ]  # all",
    "[\n  %s,\n  %s,\n  %s,\n  %s\n]",
    "[\n  %s,  # a\n  %s,  # b\n  %s,  # c\n  %s  # d\n]",
    "[\n  %s, %s,  # networks\n  %s, %s,  # nodes\n]",
    "[\n  %s, %s,  # networks\n  %s, %s  # nodes\n]",
    "[%s, %s,  # networks\n  %s, %s]",
    "[%s,  # a\n  %s,  # b\n  %s,  # c\n  %s]  # d",
    "[  # who\n  # networks\n  %s, %s,\n\n  # nodes\n  %s,\n  %s,\n  # 'old',\n]",
    "[\n\t%s,\n\t%s,\n\t%s,\n\t%s\n\t# 'old'\n]",
]
LAYOUTS = [f"initiators = {array}\n" % tuple(map(repr, OLD)) for array in ARRAYS]
LAYOUTS.append(
    "".join(
        f'\n# {key}\n[[targets."{TARGET}".initiators]]\n{key} = "{entry}"\n'
        for key, entry in zip(["address", "address", "name", "name"], OLD, strict=True)
    )
)


def limit_and_move(document, target, entry, ahead_of):
    set_nested_key(rule_table(document, target, entry), ["max_iops"], 5)
    move_initiator(document, target, entry, ahead_of)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS, ids=range(len(LAYOUTS)))
def test_every_edit_is_saved_in_an_ordinary_layout(layout):
    def after(edit, *arguments):
        document = parse_toml(HEADER + layout)
        edit(document, TARGET, *arguments)
        return [*written_entries(tomllib.loads(dump_toml(document)), TARGET)]

    assert after(add_initiators, NEW) == OLD + NEW
    for entry in OLD:
        assert after(remove_initiator, entry) == [other for other in OLD if other != entry]
    for count, added in itertools.product(range(len(OLD)), ([], NEW)):
        for kept in itertools.combinations(OLD, count):
            assert after(replace_initiators, kept, added) == [*kept, *added]
    for first, second in itertools.combinations(range(len(OLD)), 2):
        moved = [*OLD]
        moved.insert(first, moved.pop(second))
        assert after(limit_and_move, OLD[second], OLD[first]) == moved


def run(config, command):
    return CliRunner().invoke(main, [*command.split(), "--config", str(config)])


@pytest.mark.slow
def test_sample_lab_keeps_its_other_entries_and_comments(tmp_path):
    config = tmp_path / "lab.toml"
    config.write_text(shipped_config("lab.toml"))
    assert run(config, f"allow {NEW[0]}").exit_code == 0
    assert [*map(str, load_config(config).targets[TARGET].initiators)] == ["me@localhost", NEW[0]]
    assert run(config, f"deny {NEW[0]}").exit_code == 0
    assert config.read_text() == shipped_config("lab.toml")


@pytest.mark.parametrize(
    ("command", "lost_call", "entry"),
    [
        (f"allow {NEW[0]}", "insert", NEW[0]),
        ("deny ::1", "__delitem__", "::1"),
        ("target change cluster --allow ::1", "__delitem__", "::1"),
        ("target change cluster --initiator b --set max_iops=5", "__setitem__", OLD[3]),
        ("target change cluster --initiator b --set max_iops=5", "insert", OLD[3]),
        ("target secret --keep-old --user second", "insert", "second"),
    ],
)
def test_lost_edit_changes_nothing(tmp_path, monkeypatch, command, lost_call, entry):
    config = tmp_path / "config.toml"
    chap = f'[[targets."{TARGET}".chap]]\nuser = "first"\nsecret_file = "secret"\n'
    (tmp_path / "secret").write_text("twelve-bytes")
    config.write_text(HEADER + LAYOUTS[0] + chap)

    def parse_and_break(text):
        document = parse_toml(text)
        for kind in (Array, AoT):
            monkeypatch.setattr(kind, lost_call, lambda *arguments: None)
        return document

    monkeypatch.setattr("pyiscsi_target.config.editing.edit.parse_toml", parse_and_break)
    result = run(config, command)
    assert result.exit_code == 2
    assert entry in result.stderr.partition("access is unchanged")[2]
    assert config.read_text() == HEADER + LAYOUTS[0] + chap
