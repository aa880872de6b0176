"""Formats the commands that messages suggest."""

from ...util.shell import join


def command_line(*words: str) -> str:
    """Return a `pyiscsi-target` command with these arguments, quoted for the server's shell."""
    return join(("pyiscsi-target", *words))
