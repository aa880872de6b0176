"""Escapes untrusted text for display, such as names from initiators, targets and disk images."""


def one_line(text: object) -> str:
    r"""Return the text in one line, with every character visible.

    Characters that could control a terminal or hide other text are escaped: line breaks become
    `\n`, escape sequences begin with `\x1b`, and a change of the writing direction is `\u202e`.
    """
    line = str(text)
    if line.isprintable():
        return line
    return "".join(
        letter if letter.isprintable() else letter.encode("unicode_escape").decode()
        for letter in line
    )
