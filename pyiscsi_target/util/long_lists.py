"""Abbreviates long lists in messages with "and N more"."""

from collections.abc import Iterable


def abbreviated(items: Iterable[str], limit: int, rest: str = "and {} more") -> list[str]:
    """Return the first `limit` items. If there are more, add `rest`, formatted with their count."""
    shown = list(items)
    omitted_count = len(shown) - limit
    if omitted_count > 0:
        shown[limit:] = [rest.format(omitted_count)]
    return shown


def join_abbreviated(items: Iterable[str], limit: int, rest: str = "and {} more") -> str:
    """Return the abbreviated items as text, such as "a, b and 3 more"."""
    shown = abbreviated(items, limit, rest)
    if len(shown) <= limit:
        return ", ".join(shown)
    return f"{', '.join(shown[:limit])} {shown[limit]}"
