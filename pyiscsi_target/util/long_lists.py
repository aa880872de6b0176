"""Keeps messages short: abbreviates long lists, and says a thing once for several disks."""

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


class _AboutDisks(str):
    __slots__ = ("disks", "template")

    disks: tuple[str, ...]
    template: str


def about_disks(template: str, *disks: str) -> str:
    """Return a sentence that `merged` can combine. `template` has "{disks}", and no period."""
    subject, names = f'disk "{disks[0]}"', ""
    if len(disks) > 1:
        subject, names = f"{len(disks)} disks", f": {', '.join(disks)}"
    line = _AboutDisks(f"{template.replace('{disks}', subject, 1)}{names}.")
    line.template, line.disks = template, disks
    return line


def merged(lines: Iterable[str]) -> list[str]:
    """Return the lines without repeats, and with one sentence for each `about_disks` template."""
    disks_of: dict[str, list[str]] = {}
    for line in lines:
        text, disks = (line.template, line.disks) if isinstance(line, _AboutDisks) else (line, ())
        disks_of.setdefault(text, []).extend(disks)
    return [about_disks(text, *disks) if disks else text for text, disks in disks_of.items()]
