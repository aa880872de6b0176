"""Editing a config file, as the commands do."""

import errno
import os
import re
import threading

import pytest

from pyiscsi_target.config.editing.edit import (
    add_disk,
    add_lun,
    add_target,
    edit_config,
    remove_disk,
    remove_target,
    set_enabled,
    set_web,
)
from pyiscsi_target.config.editing.edit_lists import (
    add_chap,
    add_initiators,
    remove_chap,
    remove_initiator,
)
from pyiscsi_target.config.load import ConfigError, load_config

TARGET = "iqn.2026-11.example.test:disks"


def change(path, function, *arguments):
    with edit_config(path) as edit:
        function(edit.document, *arguments)
        edit.write()


def test_concurrent_edits_are_both_kept(tmp_path, monkeypatch):
    """The second edit waits for the first."""
    path = tmp_path / "config.toml"
    path.write_text(f'[targets."{TARGET}"]\n')
    fcntl = pytest.importorskip("fcntl")
    lock, is_waiting = fcntl.flock, threading.Event()

    def add_second():
        change(path, add_initiators, TARGET, ["iqn.2026-11.test:2"])

    second = threading.Thread(target=add_second)

    def flock(descriptor, operation):
        if threading.current_thread() is second:
            is_waiting.set()
        lock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock)
    with edit_config(path) as edit:
        second.start()
        assert is_waiting.wait(30)
        add_initiators(edit.document, TARGET, ["iqn.2026-11.test:1"])
        edit.write()
    second.join()
    rules = load_config(path).targets[TARGET].initiators
    assert [rule.name for rule in rules] == ["iqn.2026-11.test:1", "iqn.2026-11.test:2"]


LAB = f"""\
# My lab
[server]
portals = ["127.0.0.1:0"]

# Votes
[disks.quorum]
path = "quorum.img"
# serial = "1"

# For SQL
[disks.sql]
path = "sql.img"

# The cluster
[targets."{TARGET}"]
luns = {{ 0 = "quorum", 1 = "sql" }}  # both
[[targets."{TARGET}".initiators]]
name = "*"
luns = {{ 0 = "sql" }}

# The rest
[disks.more]
path = "more.img"
"""


def test_comments_are_removed_with_their_tables(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(LAB)
    change(path, remove_disk, "quorum")
    votes = """# Votes
[disks.quorum]
path = "quorum.img"
# serial = "1"

"""
    without = LAB.replace(votes, "").replace('0 = "quorum", ', "")
    assert path.read_text() == without
    change(path, remove_target, TARGET)
    first, _, rest = without.partition("# The cluster\n")
    assert path.read_text() == first + rest[rest.index("# The rest") :]


COMMENTED = f"""\
[server]
portals = ["127.0.0.1:0"]
{{blank}}# About the disk
[disks.a]
path = "a.img"
{{blank}}# About the first target,
# in two lines
[targets."{TARGET}"]  # first
initiators = ["*"]
{{blank}}# About the second target
  [targets."{TARGET}2"]
[targets."{TARGET}2".chap]
user = "node"
secret_file = "secret"
{{blank}}# About the third target
[targets."{TARGET}3"]
[[targets."{TARGET}3".initiators]]
name = "*"
{{blank}}# About discovery
[server.discovery]
"""


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("blank", ["\n", ""])
@pytest.mark.parametrize(
    "edit",
    [
        (set_enabled, TARGET, False),
        (add_chap, TARGET, "node", "secret"),
        (add_lun, TARGET, 0, "a"),
        (set_web, "off"),
        (add_disk, "b", "b.img", 512),
        (add_target, f"{TARGET}4", []),
        (add_chap, f"{TARGET}2", "other", "secret"),
        (remove_chap, f"{TARGET}2"),
        (add_initiators, f"{TARGET}3", ["192.0.2.1"]),
        (remove_initiator, f"{TARGET}3", "*"),
    ],
    ids=lambda edit: edit[0].__name__,
)
def test_a_comment_stays_directly_above_its_table(tmp_path, edit, blank):
    path, text = tmp_path / "config.toml", COMMENTED.format(blank=blank)
    path.write_text(text)
    (tmp_path / "secret").write_text("twelve bytes or more")
    change(path, *edit)
    assert path.read_text() != text
    commented = re.findall(r"(?m)^(?:#.*\n)+.*\n", text)
    assert re.findall(r"(?m)^(?:#.*\n)+.*\n", path.read_text()) == commented


def test_a_string_that_looks_like_a_commented_table_is_unchanged(tmp_path):
    path = tmp_path / "config.toml"
    text = '[server]\non_problem = ["sh", "-c", """\ntrue\n\n# test\n[ -t 0 ]\n"""]\n'
    path.write_text(text)
    change(path, set_web, "off")
    assert path.read_text() == f"{text}web = false\n"


def test_the_comment_at_the_top_stays(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text('# config.toml\n[disks.a]\npath = "a"\n')
    change(path, remove_disk, "a")
    assert path.read_text() == "# config.toml\n"


@pytest.mark.parametrize(
    "text",
    [
        'disks.a.path = "a"\ndisks.b = { path = "b" }\n[targets]\n"iqn.2026-11.x:y".luns.0 = "a"\n',
        '[disks]\na = { path = "a" }\nb.path = "b"\n[targets."iqn.2026-11.x:y".luns]\n0 = "a"\n',
        '[disks.a]\npath = "a"\n[targets."iqn.2026-11.x:y"]\nluns.0 = "a"\n[disks.b]\npath = "b"\n',
    ],
)
def test_edits_work_with_every_toml_table_syntax(tmp_path, text):
    path = tmp_path / "config.toml"
    path.write_text(text)

    with edit_config(path) as edit:
        remove_disk(edit.document, "a")
        add_lun(edit.document, "iqn.2026-11.x:y", 1, "b")
        edit.write()
    config = load_config(path)
    assert list(config.disks) == ["b"]
    assert config.targets["iqn.2026-11.x:y"].luns == {1: "b"}
    change(path, remove_target, "iqn.2026-11.x:y")
    assert not load_config(path).targets


def test_failed_edit_leaves_the_file_unchanged(tmp_path, monkeypatch):
    path = tmp_path / "config.toml"
    before = b"\xef\xbb\xbf" + LAB.replace("\n", "\r\n").encode()
    path.write_bytes(before)

    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def failing_edit():
        with edit_config(path) as edit:
            remove_disk(edit.document, "sql")
            edit.write()
            assert "sql" not in load_config(path).disks
            monkeypatch.setattr(os, "fsync", full)
            raise InterruptedError

    for _ in range(2):  # the second time, the disk is full from the beginning
        with pytest.raises(ConfigError, match="cannot be changed"):
            failing_edit()
        assert path.read_bytes() == before
        assert list(tmp_path.iterdir()) == [path]


def test_the_new_config_is_not_written_through_a_link(tmp_path):
    """In a shared directory, another user can create a link with the name of the temporary file."""
    path, other = tmp_path / "config.toml", tmp_path / "other"
    path.write_text(LAB)
    other.write_text("linked")
    (tmp_path / ".config.toml.tmp").symlink_to(other)
    change(path, remove_disk, "sql")
    assert other.read_text() == "linked"
    assert not path.is_symlink()
