"""Long lists in messages."""

import pytest

from pyiscsi_target.util.long_lists import abbreviated, join_abbreviated


@pytest.mark.parametrize(
    ("items", "text"), [("", ""), ("ab", "a, b"), ("abc", "a, b and 1 more"), ("{}", "{, }")]
)
def test_only_items_past_the_limit_are_counted(items, text):
    assert join_abbreviated(items, 2) == text


def test_caller_can_word_the_count():
    assert abbreviated(["a"] * 1002, 2, "and {:,} others") == ["a", "a", "and 1,000 others"]
