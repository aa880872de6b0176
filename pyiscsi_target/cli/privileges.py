"""Decides, before a root command opens any file, whether it runs as a service's user.

It does if its config is the service's. A command without a config does if one of its paths is. A
config that no service can change stays root's business. `util/privileges` has the mechanism.

click's own parsing reads configs and images, so this module only sorts the words by parameter.
"""

import os
import re
import shlex
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import click

from ..admin.control.config_detection import CONFIG_SUFFIXES
from ..admin.hosting.root_grants import RootGrants
from ..storage.file.new_file import TEMPORARY_PREFIX
from ..storage.schemes import is_in_ceph
from ..util.debian_service import Service, service_of
from ..util.privileges.accounts import Account
from ..util.privileges.file_calls import forward_denied_calls
from ..util.privileges.process import continue_as, working_directory
from ..util.privileges.root_files import RootFiles
from ..util.privileges.scopes import Use, resolve
from ..util.privileges.walk import belongs_to
from . import config_file, root_advice
from .named_paths import Values, disks_or_files, named_paths

_COMPLETION_VARIABLE = "_PYISCSI_TARGET_COMPLETE"
_FIRST_PERSON = 1000  # UID_MIN in login.defs(5)
_DESCRIPTOR = re.compile(r"/(?:dev|proc/self)/fd/(\d{1,6})|/dev/stdin")


@dataclass(frozen=True, slots=True)
class _CommandLine:
    name: str
    """Such as "disk add"."""
    values: Values
    """Includes `config` if one is specified."""
    takes_config: bool
    first_argument: str | None
    """It may be CONFIG, whatever `values` has."""


def drop_privileges(
    load: Callable[[str], click.Command | None], words: Sequence[str], services: Sequence[Service]
) -> list[str]:
    """Return as the user that should run a command line. Raises ExpectedError.

    `load` returns a top-level command by its name. The result is the `words`, with a path to the
    config that this user can follow.
    """
    is_completing = bool(os.environ.get(_COMPLETION_VARIABLE))
    line = _parse(load, _completed_words() if is_completing else words)
    if line is None:
        config_file.fix_candidates([], with_services=False)
        return [*words]
    local = _local_configs(services)
    service = _service_for(line, local, services, is_completing=is_completing)
    if service is None:
        # If this module has misjudged the words, the command fails instead of using such a config.
        own = [config for config in local if _owner_of(config, services) is None]
        config_file.fix_candidates(own, with_services=False)
        return [*words]
    _redirect_default_config(local, service)
    if "config" in line.values:
        [given] = line.values["config"]
        config = str(_direct_path(Path(given), service))
        if Path(config) != Path(given):
            words = _replace_config(words, given, config)
    else:
        config = str(service.config)
    values = {**line.values, "config": [config]}
    _continue_as(service, line.name, {} if is_completing else values)
    return [*words]


def _redirect_default_config(local: Sequence[Path], service: Service) -> None:
    """Let the service's user find the configs that root sees in the environment or directory."""
    candidates = [_direct_path(config, service) for config in local]
    if config_file.from_environment() is not None:
        os.environ[config_file.CONFIG_VARIABLE] = str(candidates[0])
    elif not local:  # the service would take any file here that it cannot read for a config
        config_file.fix_candidates([], with_services=True)
    elif candidates != local:
        config_file.fix_candidates([*dict.fromkeys(candidates)], with_services=True)


def _direct_path(config: Path, service: Service) -> Path:
    """Return a path to a config that does not lead through a directory such as /root.

    For the service's own config, that is the path in its unit, because the paths in a config are
    relative to it.
    """
    direct = config.absolute()
    if service_of(config) == service:
        direct = service.config
    else:
        with suppress(OSError):  # the command will report it
            direct = resolve(config.parent, _account(service)) / config.name
    return config if direct == config.absolute() else direct


def _replace_config(words: Sequence[str], old: str, new: str) -> list[str]:
    replacements = {old: new, f"--config={old}": f"--config={new}"}
    return [replacements.get(word, word) for word in words]


def _continue_as(service: Service, command: str, values: Values) -> None:
    account, directory = _account(service), working_directory()
    named = named_paths(command, values)
    scopes = [scope for one in named for scope in one.scopes(account)]
    pipes = dict(_pipes([str(one.path) for one in named]))
    operations = {**RootFiles(account, scopes, TEMPORARY_PREFIX, pipes).operations()}
    if service.is_packaged:
        granted = [one.path for one in named if Use.GRANT in one.use]
        operations |= RootGrants(granted, scopes, account).operations()
    if command == "report":
        from .report.parts import journal

        operations["journal"] = journal
    asks_first = bool(pipes) or any(scope.is_public for scope in scopes)
    root_command = root_advice.RootCommand(
        command, values, account, service.is_packaged, scopes, root_creates_files=asks_first
    )
    findings = root_advice.inspect(root_command)
    continue_as(account, operations)
    forward_denied_calls(directory, asks_first=asks_first)
    if values:  # tab completion must print nothing else
        root_advice.prepare(root_command, findings)


def _account(service: Service) -> Account:
    return Account(service.user, service.uid, service.gid, frozenset(service.groups))


def _pipes(paths: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Yield the arguments that name one of root's descriptors, as a shell's `<(...)` does."""
    for path in paths:
        if match := _DESCRIPTOR.fullmatch(path):
            number = int(match[1] or 0)
            with suppress(OSError):
                if stat.S_IFMT(os.fstat(number).st_mode) in (stat.S_IFIFO, stat.S_IFREG):
                    yield path, number


# Whose command it is


def _service_for(
    line: _CommandLine, local: Sequence[Path], services: Sequence[Service], *, is_completing: bool
) -> Service | None:
    first = line.first_argument
    if first and config_file.may_be_config(first) and (owner := _owner_of(Path(first), services)):
        return owner
    configs = [Path(word) for word in line.values.get("config", ())]
    if not configs and (is_completing or _uses_default_config(line)):
        configs = _default_configs(line, local)
    if configs:
        return next(filter(None, (_owner_of(config, services) for config in configs)), None)
    paths = [named.path for named in named_paths(line.name, line.values)]
    paths += map(Path, line.values.get("paths", ()))  # the images of `serve`
    for service in filter(_is_dedicated, services):
        if any(belongs_to(path, _account(service), with_neighbors=True) for path in paths):
            return service
    return None


def _owner_of(config: Path, services: Sequence[Service]) -> Service | None:
    """Return the service that serves a config, or else one that can change it."""
    if service := service_of(config):
        return service
    dedicated = filter(_is_dedicated, services)
    return next((one for one in dedicated if belongs_to(config, _account(one))), None)


def _is_dedicated(service: Service) -> bool:
    """Return False for a person's account, whose other files have nothing to do with the unit."""
    import pwd

    shell = Path(pwd.getpwuid(service.uid).pw_shell).name  # type: ignore[attr-defined,unused-ignore]
    return service.uid < _FIRST_PERSON or shell in ("nologin", "false")


def _uses_default_config(line: _CommandLine) -> bool:
    if not line.takes_config or (line.name in ("serve", "validate") and line.first_argument):
        return False
    disks = disks_or_files(line.name, line.values)
    if disks is None:
        return True
    return bool(disks) and not any(config_file.is_file(word) or is_in_ceph(word) for word in disks)


def _default_configs(line: _CommandLine, local: Sequence[Path]) -> list[Path]:
    if line.name in ("serve", "init"):  # they create one if there is none
        return [config_file.from_environment() or config_file.DEFAULT_CONFIG]
    if line.name in ("backups list", "backups verify") and line.values.get("folder"):
        return [*local]
    return [*local] or [*config_file.service_configs()]


def _local_configs(services: Sequence[Service]) -> list[Path]:
    """Return the configs in the environment or the current directory, but read no service's."""
    if config_file.from_environment() is None and not os.path.lexists(config_file.DEFAULT_CONFIG):
        with suppress(OSError):
            names = sorted(name for name in os.listdir() if name.lower().endswith(CONFIG_SUFFIXES))
            if foreign := [Path(name) for name in names if _owner_of(Path(name), services)]:
                return foreign
    return config_file.local_candidates()


# Sorting the words


def _completed_words() -> list[str]:
    text = os.environ.get("COMP_WORDS", "")
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    words: list[str] = []
    with suppress(ValueError):  # the last word has an open quote
        words.extend(lexer)
    return words[1:]


def _parse(
    load: Callable[[str], click.Command | None], words: Sequence[str]
) -> _CommandLine | None:
    """Return None if the words select no command, so that click will only print help or fail."""
    remaining = [*words]
    names: list[str] = []
    command: click.Command | None = None
    while command is None or isinstance(command, click.Group):
        while remaining and remaining[0].startswith("-"):  # groups have only flags, and "--"
            del remaining[0]
        if not remaining:
            return None
        names.append(name := remaining.pop(0))
        command = (
            load(name) if command is None else command.get_command(click.Context(command), name)
        )
        if command is None:
            return None
    values, arguments = _options_and_arguments(command, remaining)
    parameters = [one for one in command.params if isinstance(one, click.Argument)]
    takes_config = any("--config" in one.opts for one in command.params)
    first = arguments[0] if arguments and takes_config else None
    if option := values.pop("config_option", None):
        values["config"] = option
    elif first is not None and config_file.looks_like_config(parameters, arguments):
        values["config"] = [arguments.pop(0)]
    for parameter in parameters:
        if parameter.name != "config":
            count = len(arguments) if parameter.nargs == -1 else 1
            default = [parameter.default] if isinstance(parameter.default, str) else []
            values[str(parameter.name)] = arguments[:count] or default
            del arguments[:count]
    return _CommandLine(" ".join(names), values, takes_config, first)


def _options_and_arguments(
    command: click.Command, words: list[str]
) -> tuple[dict[str, list[str]], list[str]]:
    options = {str(one.name): one for one in command.params if isinstance(one, click.Option)}
    probe = click.Command(None, add_help_option=False)
    for name, option in options.items():
        spellings = [name, *option.opts, *option.secondary_opts]
        if option.is_flag or option.count:
            probe.params.append(click.Option(spellings, is_flag=True))
        else:
            probe.params.append(click.Option(spellings, multiple=True))
    context = click.Context(probe, resilient_parsing=True, ignore_unknown_options=True)
    given, arguments, _ = probe.make_parser(context).parse_args(words)
    values = {}
    for name, value in given.items():
        texts = [*map(str, value)] if isinstance(value, list) else [name]
        values[name] = texts if options[name].multiple else texts[-1:]
    return values, arguments
