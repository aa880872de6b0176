"""Formats sizes for messages."""


def format_size(size_bytes: int) -> str:
    """Format a size for display: '10 GiB', '1.5 GiB', '513 B'."""
    for power, letter in reversed([*enumerate("KMGTP", start=1)]):
        if size_bytes >= 1024**power:
            return f"{size_bytes / 1024**power:.1f}".removesuffix(".0") + f" {letter}iB"
    return f"{size_bytes} B"
