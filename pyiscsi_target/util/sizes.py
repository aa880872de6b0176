"""Formats sizes and other numbers for messages."""

import math


def format_number(value: float, digits: int = 6) -> str:
    """Round the fraction to `digits` significant digits. Unlike "g", never use an exponent."""
    if value == 0 or not math.isfinite(value):
        return f"{value:.0f}"
    decimals = digits - 1 - math.floor(math.log10(abs(value)))
    if decimals <= 0:
        return f"{value:.0f}"
    return f"{value:.{decimals}f}".rstrip("0").removesuffix(".")


def format_size(size_bytes: int) -> str:
    """Format a size for display: '10 GiB', '1.5 GiB', '513 B'."""
    for power, letter in reversed([*enumerate("KMGTP", start=1)]):
        if size_bytes >= 1024**power:
            return f"{size_bytes / 1024**power:.1f}".removesuffix(".0") + f" {letter}iB"
    return f"{size_bytes} B"
