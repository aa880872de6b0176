"""A pasted block deletes nothing that its reader already had.

A shell keeps running a pasted block after a command has failed, for example because a name is
taken. A deletion therefore needs its own block, and a name that no other page uses.
"""

import re

from tests.docs.guide.chapters import DOCS, TEXTS

EXAMPLES = {
    f"examples/{path.parent.name}": path.read_text(encoding="utf-8")
    for path in DOCS.parent.glob("examples/*/README.md")
}
# Unlike those that the guide runs, these include the blocks in lists, and those for other machines.
BLOCK = re.compile(r"^ *```(?:sh|powershell)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
BLOCKS = [
    (page, block) for page, text in (TEXTS | EXAMPLES).items() for block in BLOCK.findall(text)
]
CREATION = re.compile(
    r"(?:disk|target|schedule) (?:add|add-snapshots|attach|clone|create|snapshot) |--as-copy"
)
DELETION = re.compile(
    r"pyiscsi-target (?:disk|target|schedule) "
    r"(?:delete-image|delete-snapshot|detach|merge|remove|restore) (\S+)"
)
# One chapter takes this snapshot, so that two other pages can restore and delete it.
SHARED_NAMES = {"formatted"}


def test_no_block_both_creates_and_deletes():
    assert [
        page for page, block in BLOCKS if CREATION.search(block) and DELETION.search(block)
    ] == []


def test_no_block_forces_a_command():
    forced = re.compile(r"pyiscsi-target (?:.*[\\`]\n)*.*--(force|overwrite|connected)\b")
    assert [page for page, block in BLOCKS if forced.search(block)] == []


def test_each_deleted_name_belongs_to_one_page():
    deleted = {name for _, block in BLOCKS for name in DELETION.findall(block)}
    assert deleted > SHARED_NAMES
    for name in deleted - SHARED_NAMES:
        word = re.compile(rf"(?<![\w-]){re.escape(name)}(?![\w-])")
        uses = [(page, block) for page, block in BLOCKS if name in block and word.search(block)]
        pages = {page for page, _ in uses}
        assert len(pages) == 1, f"{name} appears in {sorted(pages)}"
        assert any(CREATION.search(block) for _, block in uses), f"{pages} has not created {name}"


def test_each_firewall_command_opens_the_portal_and_the_web_ui():
    commands = re.findall(r"^(?:ufw|firewall-cmd|nft) .*", TEXTS["installation.md"], re.MULTILINE)
    assert commands
    for command in commands:
        assert re.findall(r"\d{4}", command) == ["3260", "9860"]
