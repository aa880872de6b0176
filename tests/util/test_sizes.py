"""Numbers in messages never have an exponent."""

import math
import re

import pytest

from pyiscsi_target.util.sizes import format_number
from tests.support.servers.server import ROOT

# A constant in capitals may use "g", because its author knows the result.
EXPONENT_FORMAT = re.compile(
    r"""(?<![A-Z]):[<>+,_#\d]*(\.(\d+|{\w+}))?[eEgG]}"""
    r"""|%\d*(\.\d+)?[eg]\b|format\(.*, "[.\d]*[eg]"\)|toPrecision|toExponential"""
)


@pytest.mark.parametrize(
    ("value", "digits", "text"),
    [
        (1000.0, 3, "1000"),
        (999.96, 3, "1000"),
        (99.996, 3, "100"),
        (1234567.0, 6, "1234567"),
        (12.345, 3, "12.3"),
        (-0.00001234, 3, "-0.0000123"),
        (0.1, 15, "0.1"),
        (0.0, 6, "0"),
        (math.inf, 6, "inf"),
    ],
)
def test_number_is_rounded_without_an_exponent(value, digits, text):
    assert format_number(value, digits) == text


@pytest.mark.slow
def test_package_uses_no_format_that_can_produce_an_exponent():
    package = ROOT / "pyiscsi_target"
    found = [
        f"{path}: {match[0]}"
        for path in (*package.rglob("*.py"), *package.rglob("*.js"))
        for match in EXPONENT_FORMAT.finditer(path.read_text(encoding="utf-8"))
    ]
    assert not found, "use format_number, or number in format.js"
