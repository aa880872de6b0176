"""The steps that register and remove a service, for `service install` and for `install`."""

import sys
import sysconfig
from contextlib import suppress
from functools import partial
from pathlib import Path

from ..admin.hosting.requirements import FLUSH_S
from ..config.load import ConfigError, load_config
from ..config.model import Config
from ..util.errors import ExpectedError
from ..util.permissions import is_on_share
from ..windows.sddl import REPLACE, WRITE, service_sid
from ..windows.service_command import InstalledService, State
from .control import stop, stop_effects
from .data_directory import plan_config_directory
from .firewall import public_rule_name, rule_name, service_steps
from .steps import Plan, Step
from .system import System, accounts_with

_REINSTALL = (
    "use `pyiscsi-target install` from the Windows package, or install Python for all users and"
    r" this program under C:\Program Files"
)


def plan_service_install(
    system: System, name: str, config: Config, file: Path, *, firewall: bool
) -> Plan:
    """Plan a service that runs this copy of the program, wherever it is installed."""
    program = _program_paths()
    require_protected(system, program, _REINSTALL)
    for path in sorted(program):
        if not system.descriptor(path).is_readable_by_services:
            raise ExpectedError(f"a service cannot read {path}; {_REINSTALL}")
    installed = find_service(system, name)
    if installed is not None and installed.config != file:
        raise ExpectedError(
            f'service "{name}" already exists and serves {installed.config};'
            " uninstall it, or choose another name with --name"
        )
    service = InstalledService(name, Path(sys.executable), file)
    restriction = plan_config_directory(system, file, name) if installed is None else []
    plan = Plan(
        [*restriction, *system.grant_steps(name, config, file)],
        warnings_about(system, service, config, will_restrict=bool(restriction)),
    )
    plan.steps.append(register_step(system, service, config, exists=installed is not None))
    if firewall:
        plan.steps += service_steps(system, name, config)
    return plan


def plan_service_uninstall(system: System, name: str) -> Plan:
    """Plan the removal of a service. No step touches a file. Raises ExpectedError."""
    service = find_service(system, name)
    if service is None:
        raise ExpectedError(f'service "{name}" is not installed')
    with suppress(ConfigError):  # a broken config must not prevent the removal
        stop_effects(system, name, load_config(service.config))
    steps = [
        Step(
            f'remove service "{name}" and its firewall rules, if any', partial(remove, system, name)
        )
    ]
    if system.service_state(name) != State.STOPPED:
        steps.insert(0, Step(f'stop service "{name}"', partial(stop, system, name)))
    return Plan(steps)


def find_service(system: System, name: str) -> InstalledService | None:
    """Return the service `name`, if it exists. Raises ExpectedError if it is another program's."""
    if (command := system.service_command(name)) is None:
        return None
    if (service := InstalledService.parse(name, command)) is None:
        raise ExpectedError(
            f'service "{name}" already exists and belongs to another program: it runs {command};'
            " choose another name with --name"
        )
    return service


def register_step(
    system: System, service: InstalledService, config: Config, *, exists: bool
) -> Step:
    verb = "update" if exists else "create"
    return Step(
        f'{verb} service "{service.name}", which runs {service.command} as {service.account}',
        partial(system.register_service, service, config.server.drain_timeout_s + FLUSH_S),
    )


def remove(system: System, name: str) -> None:
    """Remove a stopped service and its firewall rules.

    The rules go first, because they could not be found once the service is gone.
    """
    system.delete_rule(rule_name(name))
    system.delete_rule(public_rule_name(name))
    system.delete_service(name)


def warnings_about(
    system: System, service: InstalledService, config: Config, *, will_restrict: bool = False
) -> list[str]:
    """Return what the installation cannot arrange but the administrator should know."""
    warnings, directory = system.grant_warnings(config, service.config), service.config.parent
    warnings += system.port_warnings(config)
    if will_restrict or is_on_share(directory) or not service.config.exists():
        return warnings
    sid = service_sid(service.name)
    if writers := accounts_with(system, WRITE, service.config, sid):
        warnings.append(
            f"{service.config} can be modified by {writers}, who can then access all disks"
        )
    if writers := accounts_with(system, WRITE, directory, sid):
        warnings.append(
            f"{directory} can be modified by {writers}; let only administrators and"
            f" {service.account} write to it"
        )
    return warnings


def require_protected(system: System, program: set[Path], remedy: str) -> None:
    """Reject a program that ordinary users can modify, because they could act as the service."""
    ancestors = {parent for path in program for parent in path.parents} - program
    for path in filter(Path.exists, sorted(program | ancestors)):
        if writers := accounts_with(system, WRITE if path in program else REPLACE, path):
            raise ExpectedError(
                f"{path} can be modified by {writers}, who could then run code as the service;"
                f" {remedy}"
            )


def _program_paths() -> set[Path]:
    """Return the executables and the directories from which this process loads code."""
    executables = (sys.executable, getattr(sys, "_base_executable", sys.executable))
    libraries = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"))
    found = {Path(path).resolve() for path in (*executables, *libraries, sys.prefix)}
    package = Path(__file__).resolve().parents[1]
    found |= {package, *(path.parent for path in found if path.is_file())}
    return {path for path in found if path.exists()}
