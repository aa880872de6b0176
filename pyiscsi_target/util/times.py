"""Converts Unix times to dates, whatever their value, and names the local time zone.

Times come from files and manifests, so they can be anything. `datetime.fromtimestamp` and
`astimezone` raise an error for some of them: on Windows, before 1970 and after the year 3000.
"""

import os
import re
from datetime import UTC, datetime, timedelta
from functools import cache

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# The range that `datetime` can represent in every time zone, and the range in which every C library
# can look up the local zone.
_REPRESENTABLE = datetime(1, 1, 3, tzinfo=UTC), datetime(9999, 12, 29, tzinfo=UTC)
_WITH_ZONE = datetime(1970, 1, 3, tzinfo=UTC), datetime(3000, 1, 1, tzinfo=UTC)
# The values of TZ that need no zone file: empty, UTC, GMT, or a POSIX rule such as CET-1.
_NEEDS_NO_FILE = re.compile(r"(UTC|GMT)?$|([A-Za-z]{3,}|<[^>]+>)[+-]?\d")


def utc_datetime(time_s: float) -> datetime:
    """Return a Unix time in UTC, limited to the years 1 to 9999."""
    first_s, last_s = (limit.timestamp() for limit in _REPRESENTABLE)
    return _EPOCH + timedelta(seconds=max(first_s, min(time_s, last_s)))


def local_datetime(time_s: float) -> datetime:
    """Like `utc_datetime`, but in the local time zone."""
    time, (first, last) = utc_datetime(time_s), _WITH_ZONE
    if time_zone_problem():
        return time
    return time.astimezone(max(first, min(time, last)).astimezone().tzinfo)


def time_in_message(time_s: float) -> str:
    """Return a local time as in "2026-12-25 21:02:26 UTC+1". The web UI converts it to its zone."""
    time = local_datetime(time_s)
    minutes = int((time.utcoffset() or timedelta()) / timedelta(minutes=1))
    hours, rest = divmod(abs(minutes), 60)
    offset = f"{'+' if minutes > 0 else '-'}{hours}{f':{rest:02}' if rest else ''}"
    return f"{time:%Y-%m-%d %H:%M:%S} UTC{offset if minutes else ''}"


def time_zone_name() -> str:
    """Return the current name of the local time zone, such as "CET"."""
    return f"{local_datetime(datetime.now(UTC).timestamp()):%Z}"


def time_zone_problem() -> str | None:
    """Return an error if the C library does not know `TZ`, and would use it as a label for UTC."""
    name = os.environ.get("TZ", "").removeprefix(":")
    if _NEEDS_NO_FILE.match(name) or _has_zone_file(name):
        return None
    return f'TZ is set to "{name}", which is not a time zone that this system knows'


@cache
def _has_zone_file(name: str) -> bool:
    from zoneinfo import TZPATH

    directories = [os.environ["TZDIR"]] if os.environ.get("TZDIR") else TZPATH
    return any(os.path.isfile(os.path.join(directory, name)) for directory in directories)
