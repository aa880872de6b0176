"""Decides, before a root command opens any file, whether it runs as a service's user.

A command runs as that user if its config belongs to the service. A command without a config does so
if one of its paths belongs to the service. If no service can change the config, the command runs as
root. `privileges/` has the mechanism.

click's own parsing reads configs and images, so this module only assigns the words of the command
line to their parameters.
"""

import os
import re
import shlex
import stat
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path

import click

from ...admin.hosting.grants.root import RootGrants
from ...disks.dependents.config_detection import (
    CONFIG_SUFFIXES,
    CONFIG_VARIABLE,
    DEFAULT_CONFIG,
    from_environment,
    service_configs,
)
from ...linux.accounts import Account
from ...linux.debian_service import Service, service_of
from ...linux.walk import belongs_to
from ...privileges.file_calls import forward_denied_calls
from ...privileges.process import continue_as, working_directory
from ...privileges.root_files import RootFiles
from ...privileges.scopes import Scope, Use, resolve
from ...storage.file.new_file import TEMPORARY_PREFIX
from ...storage.schemes import is_in_ceph
from ..common import config_file
from ..common.group import Group
from ..common.imports import is_program_public
from . import advice
from .named_paths import Named, Values, disks_or_files, named_paths

_COMPLETION_VARIABLE = "_PYISCSI_TARGET_COMPLETE"
_FIRST_PERSON = 1000  # UID_MIN in login.defs(5)
_DESCRIPTOR = re.compile(r"/(?:dev|proc/self)/fd/(\d{1,6})|/dev/stdin")
_STDIN = 0
_ALL_REMAINING = -1  # click's `nargs`

_Load = Callable[[str], click.Command | None]
"""Returns a top-level command by its name."""


@dataclass(frozen=True, slots=True)
class _CommandLine:
    name: str
    """The command's full name, such as "disk add"."""
    values: Values
    """The words of each parameter. The key `config` is present only if a config is specified."""
    takes_config: bool
    first_argument: str | None
    """The first positional argument, which may be CONFIG even if `values` has no config."""


def drop_privileges(load: _Load, words: Sequence[str], services: Sequence[Service]) -> list[str]:
    """Switch to a service's user if the command line should run as one. Raises ExpectedError.

    Returns `words`, in which the config's path is replaced if that user could not follow it.
    """
    is_completing = bool(os.environ.get(_COMPLETION_VARIABLE))
    typed_words = _completed_words() if is_completing else words
    line = _parse(load, typed_words)
    if line is None:
        config_file.fix_candidates([], with_services=False)
        return list(words)

    local = _local_configs(services)
    service = _service_for(line, local, services, is_completing=is_completing)
    if service is None:
        # Hide the services' configs from the search. If this module has misread the command line,
        # the command then fails, instead of using a service's config as root.
        roots_configs = [config for config in local if _owner_of(config, services) is None]
        config_file.fix_candidates(roots_configs, with_services=False)
        return list(words)

    _redirect_default_config(local, service)
    config = service.config
    if "config" in line.values:
        [given] = line.values["config"]
        config = _direct_path(Path(given), service)
        if config != Path(given):
            words = _replace_config(words, given, str(config))

    # During tab completion, the values stay empty, so that root opens no paths for the command.
    values: Values = {}
    if not is_completing:
        values = {**line.values, "config": [str(config)]}
    if not is_program_public():
        _import_in_advance(load, line.name)
    _continue_as(service, line.name, values)
    return list(words)


# Becoming the service's user


def _redirect_default_config(local: Sequence[Path], service: Service) -> None:
    """Let the service's user find the configs that root sees in the environment or directory."""
    candidates = [_direct_path(config, service) for config in local]
    if from_environment() is not None:
        os.environ[CONFIG_VARIABLE] = str(candidates[0])
    # Root has found no local config. Skip that search, or the service's user would mistake any file
    # that it cannot read for a config.
    elif not local:
        config_file.fix_candidates([], with_services=True)
    elif candidates != local:
        distinct = list(dict.fromkeys(candidates))
        config_file.fix_candidates(distinct, with_services=True)


def _direct_path(config: Path, service: Service) -> Path:
    """Return a path to the config that avoids private directories, such as /root.

    For the service's own config, this is the path in its systemd unit, because the paths in a
    config are relative to the config's path.
    """
    direct = config.absolute()
    if service_of(config) == service:
        direct = service.config
    else:
        with suppress(OSError):  # the command will report the error
            direct = resolve(config.parent, _account(service)) / config.name
    if direct == config.absolute():
        return config
    return direct


def _replace_config(words: Sequence[str], old: str, new: str) -> list[str]:
    replacements = {old: new, f"--config={old}": f"--config={new}"}
    return [replacements.get(word, word) for word in words]


def _import_in_advance(load: _Load, command: str) -> None:
    """Import all actions and the command's group, while this process is still root.

    The service's user may be unable to read these modules. They cover most of what a command
    imports on demand.
    """
    import_module("pyiscsi_target.admin.actions.all")
    group = load(command.split()[0])
    if isinstance(group, Group):
        group.import_all()


def _continue_as(service: Service, command: str, values: Values) -> None:
    """Switch to the service's user, leaving a root process to access the paths in `values`."""
    account = _account(service)
    directory = working_directory()
    arguments = named_paths(command, values)
    scopes: list[Scope] = []
    for argument in arguments:
        scopes.extend(argument.scopes(account))
    pipes = _pipes(arguments)

    files = RootFiles(account, scopes, TEMPORARY_PREFIX, pipes)
    operations = dict(files.operations())
    if service.is_packaged:
        grantable = [argument.path for argument in arguments if Use.GRANT in argument.use]
        grants = RootGrants(grantable, scopes, account)
        operations.update(grants.operations())
    if command == "report":
        from ..report.parts import journal

        operations["journal"] = journal

    has_public_directory = any(scope.is_public for scope in scopes)
    asks_first = bool(pipes) or has_public_directory
    root_command = advice.RootCommand(
        command, values, account, service.is_packaged, scopes, root_creates_files=asks_first
    )
    findings = advice.inspect(root_command)

    continue_as(account, operations)
    forward_denied_calls(directory, asks_first=asks_first)
    if values:  # empty during tab completion, which must print no warnings
        advice.prepare(root_command, findings)


def _account(service: Service) -> Account:
    return Account(service.user, service.uid, service.gid, frozenset(service.groups))


def _pipes(arguments: Sequence[Named]) -> dict[str, int]:
    """Return the open file descriptor for each argument that names one, such as /dev/fd/63.

    A shell passes such a path for `<(...)`.
    """
    pipes = {}
    for argument in arguments:
        path = str(argument.path)
        match = _DESCRIPTOR.fullmatch(path)
        if match is None:
            continue
        descriptor = int(match[1] or _STDIN)
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # the descriptor is not open
            continue
        if stat.S_ISFIFO(mode) or stat.S_ISREG(mode):
            pipes[path] = descriptor
    return pipes


# Choosing the user


def _service_for(
    line: _CommandLine, local: Sequence[Path], services: Sequence[Service], *, is_completing: bool
) -> Service | None:
    """Return the service as whose user a command runs, or None if it runs as root."""
    first = line.first_argument
    if first and config_file.may_be_config(first):
        owner = _owner_of(Path(first), services)
        if owner is not None:
            return owner

    configs = [Path(word) for word in line.values.get("config", ())]
    if not configs and (is_completing or _uses_default_config(line)):
        configs = _default_configs(line, local)
    if not configs:
        return _owner_of_paths(line, services)

    for config in configs:
        owner = _owner_of(config, services)
        if owner is not None:
            return owner
    return None


def _owner_of(config: Path, services: Sequence[Service]) -> Service | None:
    """Return the service that serves a config, or else one that can change it."""
    serving = service_of(config)
    if serving is not None:
        return serving
    for service in services:
        if _is_dedicated(service) and belongs_to(config, _account(service)):
            return service
    return None


def _owner_of_paths(line: _CommandLine, services: Sequence[Service]) -> Service | None:
    """Return a service that can change one of a command's paths, or add files next to it."""
    paths = [argument.path for argument in named_paths(line.name, line.values)]
    paths += [Path(image) for image in line.values.get("paths", ())]  # the images of `serve`
    for service in services:
        if not _is_dedicated(service):
            continue
        for path in paths:
            if belongs_to(path, _account(service), with_neighbors=True):
                return service
    return None


def _is_dedicated(service: Service) -> bool:
    """Return whether the service runs under a system account, rather than a person's.

    If the account is a person's, the fact that it owns a file does not tie that file to the
    service.
    """
    assert sys.platform != "win32"  # for mypy
    import pwd

    if service.uid < _FIRST_PERSON:
        return True
    shell = Path(pwd.getpwuid(service.uid).pw_shell)
    return shell.name in ("nologin", "false")


def _uses_default_config(line: _CommandLine) -> bool:
    """Return whether a command that specifies no config will look for one."""
    if not line.takes_config:
        return False
    # The argument of these commands is an image or a URL, which needs no config.
    if line.name in ("serve", "validate", "bench") and line.first_argument:
        return False
    disks = disks_or_files(line.name, line.values)
    if disks is None:
        return True
    if not disks:
        return False
    names_image = any(config_file.is_file(word) or is_in_ceph(word) for word in disks)
    return not names_image


def _default_configs(line: _CommandLine, local: Sequence[Path]) -> list[Path]:
    """Return the configs that a command may use if it specifies none."""
    if line.name in ("serve", "init"):  # these commands create a missing config
        return [from_environment() or DEFAULT_CONFIG]
    if local:
        return list(local)
    if line.name in ("backups list", "backups verify") and line.values.get("folder"):
        return []  # these commands also work without a config
    return list(service_configs())


def _local_configs(services: Sequence[Service]) -> list[Path]:
    """Return the configs in the environment or the current directory.

    Files that belong to a service are not read, because this process is still root.
    """
    has_default = os.path.lexists(DEFAULT_CONFIG)
    if from_environment() is None and not has_default:
        # `local_candidates` would read the files in this directory to find out which are configs.
        # Root must not read a service's files, so assume that those are configs.
        services_files = _services_files(services)
        if services_files:
            return services_files
    return config_file.local_candidates()


def _services_files(services: Sequence[Service]) -> list[Path]:
    """Return the files in the current directory that may be configs, and belong to a service."""
    try:
        names = sorted(os.listdir())
        files = [Path(name) for name in names if name.lower().endswith(CONFIG_SUFFIXES)]
        return [file for file in files if _owner_of(file, services) is not None]
    except OSError:
        return []


# Parsing the command line


def _completed_words() -> list[str]:
    """Return the arguments that the shell asks to complete."""
    lexer = shlex.shlex(os.environ.get("COMP_WORDS", ""), posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    words: list[str] = []
    with suppress(ValueError):  # the last word has an open quote
        words.extend(lexer)
    return words[1:]


def _parse(load: _Load, words: Sequence[str]) -> _CommandLine | None:
    """Parse a command line without reading any file.

    Returns None if the words select no command, in which case click only prints help or fails.
    """
    selected = _select_command(load, words)
    if selected is None:
        return None
    name, command, remaining = selected
    values, arguments = _options_and_arguments(command, remaining)
    parameters = [param for param in command.params if isinstance(param, click.Argument)]
    takes_config = any("--config" in param.opts for param in command.params)

    first = None
    if takes_config and arguments:
        first = arguments[0]
    config_option = values.pop("config_option", None)
    if config_option:
        values["config"] = config_option
    elif first is not None and config_file.looks_like_config(parameters, arguments):
        values["config"] = [first]
        arguments = arguments[1:]

    values.update(_by_parameter(parameters, arguments))
    return _CommandLine(name, values, takes_config, first)


def _select_command(
    load: _Load, words: Sequence[str]
) -> tuple[str, click.Command, list[str]] | None:
    """Return the full name of the command, the command, and the words after its name."""
    names = []
    find = load
    for position, word in enumerate(words):
        if word.startswith("-"):  # a group's options take no values, so skip only this word
            continue
        names.append(word)
        command = find(word)
        if command is None:
            return None
        if not isinstance(command, click.Group):
            remaining = list(words[position + 1 :])
            return " ".join(names), command, remaining
        find = partial(command.get_command, click.Context(command))
    return None


def _by_parameter(parameters: Sequence[click.Argument], words: list[str]) -> dict[str, list[str]]:
    """Assign the arguments that follow CONFIG to their parameters."""
    values = {}
    for parameter in parameters:
        if parameter.name == "config":
            continue
        count = 1
        if parameter.nargs == _ALL_REMAINING:
            count = len(words)
        given = words[:count]
        words = words[count:]
        if not given and isinstance(parameter.default, str):
            given = [parameter.default]
        values[str(parameter.name)] = given
    return values


def _options_and_arguments(
    command: click.Command, words: list[str]
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the values of the options by name, and the other words."""
    options = {}
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            options[str(parameter.name)] = parameter
    probe = _without_conversions(options)
    context = click.Context(probe, resilient_parsing=True, ignore_unknown_options=True)
    given, arguments, _ = probe.make_parser(context).parse_args(words)

    values = {}
    for name, value in given.items():
        if not isinstance(value, list):  # a flag
            values[name] = [name]
            continue
        texts = [str(text) for text in value]
        if not options[name].multiple:
            texts = texts[-1:]
        values[name] = texts
    return values, arguments


def _without_conversions(options: Mapping[str, click.Option]) -> click.Command:
    """Return a command that accepts the same options, but only collects their words."""
    probe = click.Command(None, add_help_option=False)
    for name, option in options.items():
        spellings = [name, *option.opts, *option.secondary_opts]
        if option.is_flag or option.count:
            probe.params.append(click.Option(spellings, is_flag=True))
        else:
            probe.params.append(click.Option(spellings, multiple=True))
    return probe
