"""One change that a reload or an action makes, in the forms that the front ends need.

`what` and `details` are the terse form that commands print, which scripts may parse. `kind`, `name`
and `differences` are the same facts as values, and `description` states them in sentences.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from pydantic import BaseModel

from ...config.model import InitiatorRule, ServerConfig
from ...config.tables.authentication import Authentication, ChapConfig
from ...config.tables.display import Display, display_of
from ...config.tables.fields import Trait, keys_with
from ...config.tables.target_limits import TargetLimits
from ...config.values import format_size

SECRET_KEYS = keys_with(Trait.SECRET, ServerConfig)

# By key: the sentences for an added and for a removed entry.
_ENTRY_SENTENCES: Mapping[str, tuple[str, str]] = {
    "luns": (
        'Disk "{value}" {be} mapped as LUN {key}',
        'Disk "{value}" {be} unmapped from LUN {key}',
    ),
    "disks": ('Disk "{value}" {be} added to the job', 'Disk "{value}" {be} removed from the job'),
    "day": ("{value} {be} added to its days", "{value} {be} removed from its days"),
    "initiators": ("{value} {be} allowed", "{value} {be} removed from the allowed initiators"),
    "disabled_addresses": ("iSCSI {be} disabled on {value}", "iSCSI {be} enabled on {value}"),
    "chap": (
        'A CHAP secret for user "{key}" {be} added',
        'A CHAP secret for user "{key}" {be} removed',
    ),
}
_OTHER_ENTRY_SENTENCES = ("{text} {be} added to {setting}", "{text} {be} removed from {setting}")
# Keys that read as nouns. Others are called "the setting LABEL", or else "the setting KEY".
_NOUNS = {"alias", "day", "description", "destination", "device", "format", "name", "size", "time"}
_SETTING_NAMES: Mapping[str, str] = {
    "iqn": "IQN",
    "chap": "CHAP secret",
    "mutual_chap": "mutual CHAP secret",
    "discovery": "CHAP configuration for discovery",
    "keep": "number of copies to keep",
    "verify": "verification interval",
    "every_hours": "interval in hours",
    "target": "covered target",
}
_DEFAULT_NAMES: Mapping[str, str] = {"day": "every day", "keep": "all", "target": "none"}


class Subject(NamedTuple):
    """Something with a name, such as a disk. A snapshot's `parent` is its disk."""

    kind: str
    name: str
    parent: Subject | None = None

    def describe(self, quote: str = "") -> str:
        text = f"{self.kind} {quote}{self.name}{quote}"
        return text if self.parent is None else f"{text} of {self.parent.describe(quote)}"


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry of a list or table. `text` is its terse form."""

    text: str
    key: str | None
    value: str


@dataclass(frozen=True, slots=True)
class Difference:
    """A changed setting. `before` and `after` are None if the values are secret, or are tables."""

    key: str
    before: str | None = None
    after: str | None = None
    removed: tuple[Entry, ...] = ()
    added: tuple[Entry, ...] = ()
    inner: tuple[Difference, ...] = ()
    """The differences inside a table."""
    label: str | None = field(default=None, compare=False)
    """What a sentence calls the setting, instead of its key."""
    worded: tuple[Difference, ...] = field(default=(), compare=False)
    """This difference with the web UI's labels and units, for descriptions in full sentences."""

    def __str__(self) -> str:
        entries = [f"-{entry.text}" for entry in self.removed]
        entries += [f"+{entry.text}" for entry in self.added]
        entries += map(str, self.inner)
        if entries:
            return f"{self.key}: {', '.join(entries)}"
        if self.after is None:
            return self.key
        before = "" if self.before is None else f"{self.before} -> "
        return f"{self.key}: {before}{self.after}"

    def sentences(self, be: str) -> Iterator[str]:
        """Describe the difference. `be` is "will be" or "was"."""
        setting = self.key if self.key in _NOUNS else f"setting {self.label or self.key}"
        if self.label is None:
            setting = _SETTING_NAMES.get(self.key, setting)
        if self.worded or self.inner:
            for difference in self.worded or self.inner:
                yield from difference.sentences(be)
        elif self.removed or self.added:
            added, removed = _ENTRY_SENTENCES.get(self.key, _OTHER_ENTRY_SENTENCES)
            for sentence, entries in ((removed, self.removed), (added, self.added)):
                for entry in entries:
                    yield sentence.format(be=be, setting=self.label or self.key, **asdict(entry))
        elif self.key == "enabled":
            yield f"It {be} {'enabled' if self.after == _value(True) else 'disabled'}"
        elif self.key not in _DEFAULT_NAMES and self.before == _value(None):
            yield f'The {setting} {be} set to "{self.after}"'
        elif self.key not in _DEFAULT_NAMES and self.after == _value(None):
            yield f"The {setting} {be} reset from {self.before} to its default"
        else:
            names = {_value(None): _DEFAULT_NAMES.get(self.key)}
            before = "" if self.before is None else f" from {names.get(self.before, self.before)}"
            after = "" if self.after is None else f" to {names.get(self.after, self.after)}"
            yield f"The {setting} {be} changed{before}{after}"


class Predicate(str):
    """Text that completes the headline of a change, such as "will be merged into ..."."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Fact:
    """A detail of a change in two forms: `terse` for commands, and `sentence` for descriptions."""

    terse: str
    sentence: str

    def __str__(self) -> str:
        return self.terse

    def sentences(self, be: str) -> Iterator[str]:
        yield self.sentence


Detail = Difference | Fact | str


@dataclass(frozen=True, slots=True)
class Change:
    """What happens to one `subject`. `sessions` describes the affected initiators."""

    action: str
    """A past participle, usually "added", "changed" or "removed"."""
    subject: Subject | str
    details: tuple[Detail, ...] = ()
    sessions: tuple[str, ...] = ()

    @property
    def what(self) -> str:
        return self.subject if isinstance(self.subject, str) else self.subject.describe()

    def description(self, be: str = "will be") -> list[str]:
        """Return a headline, followed by a sentence for each detail."""
        subject = self.subject if isinstance(self.subject, str) else self.subject.describe('"')
        effect, details = f"{be} {self.action}", self.details
        is_disk = isinstance(self.subject, Subject) and self.subject.kind == "disk"
        if is_disk and self.action == "removed":  # its image is kept
            effect = f"{be} detached"
        if details and isinstance(details[0], Predicate):
            effect, details = details[0], details[1:]
        lines = [f"{subject[0].upper()}{subject[1:]} {effect}"]
        for detail in details:
            lines += [detail] if isinstance(detail, str) else detail.sentences(be)
        return lines

    def report(self, be: str = "will be") -> dict[str, Any]:
        """Return the change as JSON."""
        named = None if isinstance(self.subject, str) else self.subject
        return {
            "action": self.action,
            "what": self.what,
            "details": [str(detail) for detail in self.details],
            "sessions": [*self.sessions],
            "kind": named and named.kind,
            "name": named and named.name,
            "differences": [
                _plain(detail) for detail in self.details if isinstance(detail, Difference)
            ],
            "description": self.description(be),
        }


def _plain(difference: Difference) -> dict[str, Any]:
    def entries(listed: tuple[Entry, ...]) -> list[dict[str, str | None]]:
        return [{"key": entry.key, "value": entry.value} for entry in listed]

    changed = {"removed": entries(difference.removed), "added": entries(difference.added)}
    return {key: getattr(difference, key) for key in ("key", "before", "after")} | changed


def compare(before: BaseModel, after: BaseModel) -> tuple[Difference, ...]:
    """Return the differences between two config tables, without revealing secrets."""
    differences = []
    for key, info in type(before).model_fields.items():
        old = getattr(before, key)
        new = getattr(after, key)
        if old != new:
            terse = _difference(info.alias or key, old, new)
            differences.append(replace(terse, worded=_worded(terse, display_of(info), old, new)))
    return tuple(differences)


def _worded(
    terse: Difference, display: Display | None, before: Any, after: Any
) -> tuple[Difference, ...]:
    """Return a difference with the web UI's labels and units, or () if `terse` needs none."""
    has_entries = bool(terse.removed or terse.added)
    if isinstance(before, Authentication):
        return (terse, *compare(before, after))
    if terse.key == "mutual_chap" and _chap_state(before) != _chap_state(after):
        return (
            Difference(terse.key, _chap_state(before), _chap_state(after), label='"Mutual CHAP"'),
        )
    if terse.key == "initiators" and not has_entries:
        return tuple(_rule_differences(terse, before, after))
    if display is None:
        return ()
    if terse.key in ("alias", "description") and before is None:
        return ()  # "None" would read like a previous text
    labelled = replace(terse, label=f'"{display.label}"')
    if has_entries or terse.key in SECRET_KEYS:
        return (labelled,)
    return (
        replace(labelled, before=f'"{display.text(before)}"', after=f'"{display.text(after)}"'),
    )


def _chap_state(chap: ChapConfig | None) -> str:
    return '"Off"' if chap is None else f'"On" (user "{chap.user}")'


def _rule_differences(
    terse: Difference, before: tuple[InitiatorRule, ...], after: tuple[InitiatorRule, ...]
) -> Iterator[Difference]:
    """Yield what has changed inside each entry of `initiators`, unless their order has changed."""
    if [*map(str, before)] != [*map(str, after)]:
        return
    for old, new in zip(before, after, strict=True):
        if old != new:
            yield replace(terse, label=f"for {new}")
            yield from compare(old, new)


def _difference(key: str, before: object, after: object) -> Difference:
    if isinstance(before, TargetLimits) and isinstance(after, TargetLimits):
        return Difference(key, inner=compare(before, after))
    if key in SECRET_KEYS or isinstance(before, BaseModel) or isinstance(after, BaseModel):
        return Difference(key)
    if key == "web":  # None means that the web UI is off, so do not show it as "not set"
        before, after = before or False, after or False
    old, new = _entries(before), _entries(after)
    if old is None or new is None:
        return Difference(key, _value(before), _value(after))
    removed = tuple(entry for entry in old if entry not in new)
    return Difference(key, removed=removed, added=tuple(entry for entry in new if entry not in old))


def _entries(value: object) -> dict[Entry, None] | None:
    """Return the entries of a list or table as an ordered set, or None for any other value."""
    if isinstance(value, dict):
        return {
            Entry(f"{key} = {element}", str(key), str(element)): None
            for key, element in value.items()
        }
    if isinstance(value, list | tuple):
        return dict.fromkeys(
            Entry(str(element), element.user, str(element.secret.path))
            if isinstance(element, ChapConfig)
            else Entry(str(element), None, str(element))
            for element in value
        )
    return None


def _value(value: object) -> str:
    if isinstance(value, int) and value >= (1 << 20):  # only sizes are that large
        return format_size(value)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ", ".join(map(str, value))
    return "not set" if value is None else str(value)
