"""Explains errors caused by file names that are too long or are not UTF-8.

Any step of a command can be the first to hit such a name, so these errors are translated once, at
the top level of each command or request.
"""

import errno


def why_unusable(error: BaseException) -> str | None:
    """Return a message if the error was caused by an unusable file name, otherwise None."""
    if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
        return f"the file name is too long: {error.filename}; use at most 255 bytes"
    if isinstance(error, UnicodeEncodeError) and not is_text(error.object):
        line = next(line for line in error.object.splitlines() if not is_text(line)).strip()
        return f"the file name is not UTF-8 text: {line}; rename the file"
    return None


def is_text(name: str) -> bool:
    """Return whether the name is UTF-8. Python maps other bytes to surrogates (PEP 383)."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
