"""Untrusted text is shown on one line, with control characters escaped."""

import pytest

from pyiscsi_target.util.printable import one_line


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("iqn.2026-11.lab.example:zw\u00f6lf", "iqn.2026-11.lab.example:zw\u00f6lf"),
        ("a b\\c", "a b\\c"),
        ("a\r\nb\tc", r"a\r\nb\tc"),
        ("\x1b[2J\x9b2J\x7f", r"\x1b[2J\x9b2J\x7f"),
        ("\u202eright\u2066\u200b\ufeff", r"\u202eright\u2066\u200b\ufeff"),
        ("\u2028\u2029\U000e0041", r"\u2028\u2029\U000e0041"),
        ("\udcff.vhd", r"\udcff.vhd"),  # a file name that is not UTF-8
    ],
)
def test_control_characters_are_escaped_idempotently(text, shown):
    assert one_line(text) == shown
    assert one_line(shown) == shown
