"""iSCSI names: their format (RFC 7143 section 4.2.7) and how they are compared (RFC 3722)."""

import re
import stringprep
import unicodedata

MAX_NAME_BYTES = 223  # in UTF-8 (RFC 7143 section 4.2.7.2)

EXAMPLE_IQN = "iqn.2026-11.lab.example:host"
QEMU_IQN = "iqn.2008-11.org.linux-kvm"  # the default initiator name of every QEMU
# Default initiator names that are the same on many machines, and the prefixes of others.
_SHARED_NAMES = (
    QEMU_IQN,
    "iqn.2015-01.com.localhost:initiator",  # macOS's open-source initiator
    "iqn.2019-04.org.fio:fio",
    # iPXE uses the board's UUID, for which many boards have one of these placeholders.
    "iqn.2010-04.org.ipxe:00000000-0000-0000-0000-000000000000",
    "iqn.2010-04.org.ipxe:ffffffff-ffff-ffff-ffff-ffffffffffff",
    "iqn.2010-04.org.ipxe:03000200-0400-0500-0006-000700080009",
    "iqn.2010-04.org.ipxe:00020003-0004-0005-0006-000700080009",  # the same in another byte order
)
_SHARED_PREFIXES = (
    "iqn.2007-10.com.github:sahlberg:libiscsi:",  # libiscsi's tools
    "iqn.2010-11.libiscsi:",
    "iqn.2009-08.com.sun.virtualbox.initiator",
    "iqn.2026-11.org.pyiscsi-target:",  # the client, the validator and the benchmark
)
PREFIXES = ("iqn.", "eui.", "naa.")

# Wildcards are excluded, so that a name is never mistaken for a pattern.
_FORMS = {
    "iqn.": (
        re.compile(r"iqn\.\d{4}-(0[1-9]|1[0-2])(\.[^.:\s*?[]+)+(:[^\s*?[]+)?"),
        "iqn.<yyyy-mm>.<reversed domain>[:<name>]",
    ),
    "eui.": (re.compile(r"eui\.[0-9a-f]{16}"), "eui.<16 hexadecimal digits>"),
    "naa.": (
        re.compile(r"naa\.([0-9a-f]{16}|[0-9a-f]{32})"),
        "naa.<16 or 32 hexadecimal digits>",
    ),
}

# RFC 3722 section 5: the allowed ASCII characters, and the prohibited tables of RFC 3454.
_ALLOWED_ASCII = frozenset("-.:0123456789abcdefghijklmnopqrstuvwxyz")
_PROHIBITED = (
    stringprep.in_table_c11_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
    stringprep.in_table_a1,  # unassigned code points (RFC 3722 section 7)
)
_KEY = re.compile(r"InitiatorName\s*=", re.IGNORECASE)
_BETWEEN = re.compile(r"[\s,;]+")
_AROUND = "\"'`,;\u2018\u2019\u201a\u201c\u201d\u201e\ufeff\u200b"
_IDEOGRAPHIC_FULL_STOP = "\u3002"


def normalise(name: str) -> str:
    """Normalize a name for comparison: lower case and NFKC (RFC 3722 sections 3 and 4).

    Accepts any text, including invalid names.
    """
    if name.isascii():  # nearly all names; the tables below would slow logins down
        return name.lower()
    mapped = (stringprep.map_table_b2(c) for c in name if not stringprep.in_table_b1(c))
    return unicodedata.normalize("NFKC", "".join(mapped))


def is_shared_default(name: str) -> bool:
    """Return whether many machines have this normalized initiator name by default."""
    return name in _SHARED_NAMES or name.startswith(_SHARED_PREFIXES)


def copied_names(text: str) -> list[str]:
    """Extract the names from pasted text, such as a line of `initiatorname.iscsi`.

    Names never contain spaces, quotes, commas or invisible characters, so these are dropped.
    """
    text = _KEY.sub("", "".join(c for c in text if unicodedata.category(c) != "Cf"))
    is_set = "[" in text  # in a pattern, a comma may be inside brackets, as in [1,2]
    words = text.split() if is_set else _BETWEEN.split(text)
    return [name for word in words if (name := word.strip(_AROUND))]


def check_form(name: str) -> str:
    """Validate the format (section 4.2.7) and return the normalized name. Raises ValueError."""
    name = normalise(name)
    if len(name.encode("utf-8", "replace")) > MAX_NAME_BYTES:
        raise ValueError(f"is longer than {MAX_NAME_BYTES} bytes; shorten it")
    prefix = name[:4]
    if prefix not in _FORMS:
        raise ValueError(f"is not an iSCSI name; use a name like {EXAMPLE_IQN!r}")
    pattern, form = _FORMS[prefix]
    if not pattern.fullmatch(name):
        raise ValueError(f"is not a valid iSCSI name; use the form {form}")
    return name


def check_name(name: str) -> str:
    """Like `check_form`, but also reject prohibited characters."""
    name = check_form(name)
    prohibited = prohibited_characters(name)
    if prohibited:
        raise ValueError(
            f"contains characters that RFC 3722 prohibits: {prohibited}; "
            "use only letters, digits, '-', '.' and ':'"
        )
    return name


def prohibited_characters(name: str) -> str:
    """Return the distinct characters of a normalized name that RFC 3722 section 5 prohibits."""
    return "".join(dict.fromkeys(c for c in name if _is_prohibited(c)))


def _is_prohibited(character: str) -> bool:
    if character.isascii():
        return character not in _ALLOWED_ASCII
    return character == _IDEOGRAPHIC_FULL_STOP or any(t(character) for t in _PROHIBITED)
