"""How every command finds its config.

The config is the first of these that is present:

1. the --config option or the CONFIG argument, which exclude each other;
2. the environment variable PYISCSI_TARGET_CONFIG;
3. config.toml in the current directory;
4. the only server config in the current directory;
5. the config of the only Windows service, or of the Debian package's service, unless the command
   can do without a config.

A config that is not on the command line is reported before it is used, if stderr is a terminal.
"""

import errno
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ...admin.actions.configs import listed
from ...config.iscsi_names import PREFIXES
from ...config.load import ConfigError, load_config
from ...disks.dependents.config_detection import (
    CONFIG_SUFFIXES,
    CONFIG_VARIABLE,
    DEFAULT_CONFIG,
    configs_in,
    configs_with,
    from_environment,
    is_config,
    local_configs,
    service_configs,
)
from ...linux import debian_service
from ...privileges.channel import has_root_parent
from ...storage.base import StorageError
from ...storage.text_file import IMAGE_SUFFIXES
from ...util.errors import ExpectedError
from ...util.files import open_file
from ...util.os_errors import reason
from ...util.own_command import chosen_config
from ...windows.errors import is_denial
from .output import HINT, notice

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

_FROM_OPTION = f"{__name__}.option"  # the key of --config's value in `Context.meta`


# The search


class _FixedCandidates(NamedTuple):
    local: Sequence[Path]
    with_services: bool


_fixed: _FixedCandidates | None = None


def fix_candidates(local: Sequence[Path], *, with_services: bool) -> None:
    """Limit the search for the default config to the `local` configs that `as_root` has examined.

    The configs of installed services are searched too only if `with_services` is set.
    """
    global _fixed
    _fixed = _FixedCandidates(local, with_services)


def _candidates() -> list[Path]:
    """Return the configs that an omitted CONFIG can mean. It is ambiguous if there are several."""
    if _fixed is not None and not _fixed.with_services:
        return local_candidates()
    return local_candidates() or [*service_configs()]


def local_candidates() -> list[Path]:
    """Return `local_configs`, or those that `as_root` has examined."""
    return local_configs() if _fixed is None else [*_fixed.local]


def _report(config: Path) -> Path:
    if config == from_environment():
        notice(f"Using {config} from {CONFIG_VARIABLE}.", is_routine=True)
    elif not config.is_absolute():
        notice(f"Using {config} in the current directory.", is_routine=True)
    else:
        name = service_configs().get(config)
        if _is_denied(config) and not has_root_parent():
            how = "with sudo" if config == debian_service.CONFIG else "from an elevated shell"
            raise ExpectedError(
                f'only administrators can access {config}, the config of service "{name}";'
                f" run this command {how}"
            )
        source = "" if name is None else f' from service "{name}"'
        notice(f"Using {config}{source}.", is_routine=True)
    chosen_config.set(str(config))
    return config


def _is_denied(config: Path) -> bool:
    try:
        os.close(open_file(config, os.O_RDONLY))
    except OSError as error:  # any other error is reported when the config is loaded
        return is_denial(error)
    return False


def find_config() -> Path | None:
    """Return the default config without reporting it, or None if it is missing or ambiguous."""
    found = _candidates()
    return found[0] if len(found) == 1 else None


def environment_config() -> Path | None:
    """Return and report the config in the environment, for commands that use no other default."""
    config = from_environment()
    return config and _report(config)


def default_config(context: click.Context | None = None) -> Path:
    """Return and report the default config. Raises UsageError if it is missing or ambiguous."""
    found = _candidates()
    if len(found) == 1:
        return _report(found[0])
    why = f"Missing argument 'CONFIG'. There is no {DEFAULT_CONFIG} in the current directory"
    if found:
        owner = (
            "The Windows services have" if found[0].is_absolute() else "The current directory has"
        )
        why = f"{owner} several configs: {listed([*map(str, found)])}"
    message = f"{why}. Specify one with --config or {CONFIG_VARIABLE}."
    if context is not None and context.command.name == "rescue":
        message += " If it was deleted, do not stop the server, but specify the path that it had."
    raise click.UsageError(message, context)


def optional_config() -> Path | None:
    """Return and report the default config, for a command that also works without one.

    A config that was chosen only because it is the only one in the current directory is ignored if
    it is invalid, because the user has not asked for it.
    """
    config = find_config() if local_candidates() else None
    if config is not None and config not in (from_environment(), DEFAULT_CONFIG):
        try:
            load_config(config)
        except ConfigError:
            return None
    return config and _report(config)


def config_for_disks(disks: Sequence[str]) -> Path | None:
    """Return and report the default config if `disks` are disk names rather than image files.

    An argument that is not an existing file still counts as an image file if it looks like a path,
    and the config has no disk of that name.
    """
    if any(map(is_file, disks)) or not (found := _candidates()):
        return None
    paths = {disk for disk in disks if Path(disk).suffix or Path(disk).name != disk}
    if paths and not paths.issubset(_default_disks()):
        return None
    if found != [DEFAULT_CONFIG] and any(map(_has_snapshots, disks)):
        # The argument names a missing image file, whose snapshots can still be listed.
        return None
    return default_config()


def config_serving(words: Sequence[str]) -> Path | None:
    """Return and report the config that has any of these image files as a disk, if one is found.

    It must be a default config, or be in an image's directory or the directory above that.
    """
    images = [Path(word).absolute() for word in words if is_file(word)]
    if not images:
        return None
    paths = [*images, *(image.resolve() for image in images)]  # an image may be a link
    directories = [directory for path in paths for directory in path.parents[:2]]
    nearby = [path for directory in dict.fromkeys(directories) for path in configs_in(directory)]
    for config, _ in configs_with(images, among=[*_candidates(), *nearby]):
        return _report(config)
    return None


def _default_disks() -> Collection[str]:
    with suppress(ConfigError):
        if (config := find_config()) is not None:
            return load_config(config).disks
    return ()


def _has_snapshots(file: str) -> bool:
    from ...storage.images.snapshots import list_snapshots  # slow: imports the image formats

    try:
        suffixes = {snapshot.path.suffix for snapshot in list_snapshots(Path(file))}
    except StorageError, ValueError:  # ValueError: "." has no file name
        return False
    # The snapshot "monday" of data.vhdx looks like a snapshot "monday.vhdx" of the file "data".
    return any(suffix not in IMAGE_SUFFIXES and not is_file(file + suffix) for suffix in suffixes)


def is_file(word: str) -> bool:
    return os.path.lexists(word) and not os.path.isdir(word)  # including pipes and devices


def names_config(word: str) -> bool:
    """Return whether a command's first argument is meant as CONFIG."""
    return is_file(word) or _has_config_suffix(word)


def may_be_config(word: str) -> bool:
    """Like `names_config`, for a command whose first argument can also be an image."""
    return names_config(word) and Path(word).suffix.lower() not in IMAGE_SUFFIXES


def _has_config_suffix(word: str) -> bool:
    return word.lower().endswith(CONFIG_SUFFIXES)


# The parameters


class ReadablePath(click.Path):
    """A path that must be readable if it exists. The error explains how to get access."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Path:
        if os.path.exists(value) and not os.access(value, os.R_OK):
            error = OSError(errno.EACCES, os.strerror(errno.EACCES), value)
            self.fail(f"{value} is not readable: {reason(error)}", param, context)
        return Path(os.fsdecode(super().convert(value, param, context)))


class ConfigPath(ReadablePath):
    """The path of a config. If it is a disk image instead, the error names that disk's config."""

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Path:
        if value == "":  # probably an unset shell variable
            self.fail("must not be empty", param, context)
        path = super().convert(value, param, context)
        if context and context.command.name == "stop" and not is_config(path):
            configs = dict(configs_with([path]))
            if [len(config.disks) for config in configs.values()] == [1]:  # as after `serve IMAGE`
                return next(iter(configs))
        if isinstance(param, click.Argument):
            if path.name[:4].lower() in PREFIXES and not path.exists():
                self.fail(f"{path} is an iSCSI name; specify the config before it", param, context)
            if context and _may_mean_target(context.command, str(path)):
                message = f"{path} does not exist; to select a target, use --target"
                self.fail(message, param, context)
            if context and not context.resilient_parsing and _may_mean_disk(context, str(value)):
                # Only add a hint. The command will fail to load this config, and report that with
                # its own exit status and JSON.
                context.meta[HINT] = _explain_argument(context, str(value))
        if os.path.isfile(path) and path.stat().st_size and not is_config(path):
            names = " or ".join(str(config) for config, _ in configs_with([path]))
            hint = f"; its config is {names}" if names else ""
            self.fail(f"{path} is a disk, not a config{hint}", param, context)
        return path


def _may_mean_target(command: click.Command, word: str) -> bool:
    """Return whether the only argument of a command with --target is probably a target's name."""
    return (
        any("--target" in param.opts for param in command.params)
        and _is_only_argument(command)
        and not names_config(word)
        and find_config() is not None
    )


def _is_only_argument(command: click.Command) -> bool:
    return sum(isinstance(param, click.Argument) for param in command.params) == 1


def _may_mean_disk(context: click.Context, word: str) -> bool:
    """Return whether the only argument of a command is probably a disk or a node, not a file."""
    is_bare_name = Path(word).name == word and not _has_config_suffix(word)
    return is_bare_name and _is_only_argument(context.command) and not os.path.lexists(word)


def _explain_argument(context: click.Context, word: str) -> str:
    """Explain that the command's argument is a config, and how to select a disk instead."""
    command = context.command_path.partition(" ")[2]
    message = f"The argument of `{command}` is a config file"
    if command == "stop":
        message += " or the image of a `serve IMAGE`"
    if word not in _default_disks():
        return f"{message}, which you can usually omit."
    if any("--disk" in param.opts for param in context.command.params):
        return f"{message}. To select the disk, use --disk."
    return f"{message}, not a disk. To show the disk, run: pyiscsi-target disk list --disk {word}"


class _ConfigArgument(click.Argument):
    """CONFIG as an optional first argument. click itself can only omit trailing arguments.

    The arguments are parsed twice, with and without CONFIG, and `is_given` picks one result.
    """

    def __init__(self, *args: Any, needs_config: bool, **extra: Any) -> None:
        super().__init__(*args, **extra)
        self.needs_config = needs_config

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        super().add_to_parser(parser, ctx)
        parse = parser.parse_args

        def parse_optional(args: list[str]) -> Any:
            with_config = values, _, _ = parse(list(args))
            if not isinstance(values.get(self.name), str):
                return with_config
            without = other_values, surplus, _ = parse([str(DEFAULT_CONFIG), *args])
            del other_values[self.name]
            if "config_option" in values:
                # With --config, the first argument is CONFIG only if it would otherwise be left
                # over. `given_config` then rejects the two configs.
                is_given = bool(surplus) and names_config(values[self.name])
            else:
                is_given = self.is_given(ctx, values, other_values, too_many=bool(surplus))
            return with_config if is_given else without

        parser.parse_args = parse_optional

    def is_given(
        self,
        ctx: click.Context,
        with_config: Mapping[str, Any],
        without: Mapping[str, Any],
        *,
        too_many: bool,
    ) -> bool:
        """Return whether the first argument is CONFIG.

        `with_config` and `without` are the results of parsing the arguments both ways. `too_many`
        is true if an argument is left over without CONFIG.
        """
        if too_many or names_config(with_config["config"]):
            return True
        # If there is no default config, and the command line is complete with the first argument as
        # CONFIG, assume that the argument is a misspelled CONFIG.
        needs_config = self.needs_config and not ctx.resilient_parsing
        return needs_config and not _candidates() and _is_complete(ctx, with_config)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the next argument instead, if it has a match, because CONFIG is optional."""
        for param in ctx.command.params:
            if isinstance(param, click.Argument) and param is not self:
                if param.nargs != -1 and isinstance(ctx.params.get(param.name or ""), str | Path):
                    continue
                if found := param.shell_complete(ctx, incomplete):
                    return found
                break
        return super().shell_complete(ctx, incomplete)


class _ConfigBeforeDisk(_ConfigArgument):
    """CONFIG in the `disk` commands, whose own first argument is often a file too.

    These commands were released without CONFIG, so a command line that makes sense without it keeps
    that meaning.
    """

    def is_given(
        self,
        ctx: click.Context,
        with_config: Mapping[str, Any],
        without: Mapping[str, Any],
        *,
        too_many: bool,
    ) -> bool:
        first = with_config["config"]
        if too_many:
            return _has_config_suffix(first) or is_config(Path(first))
        if not _has_config_suffix(first) or not is_file(first):
            return False
        if ctx.resilient_parsing:  # the other arguments have not been typed yet
            return True
        disks = without.get("disks")
        return (
            isinstance(disks, tuple)
            and _is_complete(ctx, with_config)
            and not all(map(_is_disk, disks))
        )


def looks_like_config(parameters: Sequence[click.Argument], words: Sequence[str]) -> bool:
    """Return whether the first of a command's arguments is CONFIG, but read no file to find out."""
    if not parameters or parameters[0].name != "config":  # as in serve, validate and bench
        return may_be_config(words[0])
    if len(words) >= len(parameters) and all(parameter.nargs == 1 for parameter in parameters):
        return True
    if isinstance(parameters[0], _ConfigBeforeDisk):
        is_complete = len(words) > sum(parameter.required for parameter in parameters)
        return is_complete and _has_config_suffix(words[0]) and is_file(words[0])
    return names_config(words[0])


def _is_complete(context: click.Context, values: Mapping[str, object]) -> bool:
    """Return whether the parser found a value for every required argument."""
    required = (param for param in context.command.params if isinstance(param, click.Argument))
    given = {name for name, value in values.items() if value and isinstance(value, str | tuple)}
    if context.command.name == "restore" and "folder" in given:  # only --target replaces its disks
        return "disks" in given
    return all(argument.name in given for argument in required if argument.required)


def _is_disk(word: str) -> bool:
    return (is_file(word) and not is_config(Path(word))) or word in _default_disks()


def _remember(context: click.Context, param: click.Parameter, config: Path | None) -> None:
    context.meta[_FROM_OPTION] = config


def given_config(context: click.Context, argument: Path | None) -> Path | None:
    """Return the config from --config or from the CONFIG `argument`. Raises UsageError if both.

    An argument's callback may call this, because click processes the given options first.
    """
    option: Path | None = context.meta.get(_FROM_OPTION)
    if option is not None and argument is not None:
        raise click.UsageError("CONFIG and --config cannot be used together", context)
    if config := option or argument:
        chosen_config.set(str(config))
    return config


# `given_config` returns the value of this option.
config_option = click.option(
    "--config",
    "config_option",
    type=ConfigPath(),
    metavar="FILE",
    expose_value=False,
    callback=_remember,
    help="The same as CONFIG.",
)


def _config_parameters[C: Callable[..., Any]](
    cls: type[_ConfigArgument], *, required: bool
) -> Callable[[C], C]:
    def resolve(context: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
        config = given_config(context, value)
        if config is None and required and not context.resilient_parsing:
            return default_config(context)
        return config

    argument = click.argument(
        "config",
        cls=cls,
        needs_config=required,
        type=ConfigPath(),
        required=False,
        callback=resolve,
    )
    return lambda command: argument(config_option(command))


# Each of these adds CONFIG as the first argument, and --config, and passes the result as `config`.

config_argument = _config_parameters(_ConfigArgument, required=True)
optional_config_argument = _config_parameters(_ConfigArgument, required=False)
"""`config` is None unless it is on the command line. See `optional_config`."""
disk_config_argument = _config_parameters(_ConfigBeforeDisk, required=True)
image_config_argument = _config_parameters(_ConfigBeforeDisk, required=False)
"""For commands that also take image files. See `config_for_disks`."""
