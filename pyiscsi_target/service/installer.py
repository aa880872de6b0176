"""Plans `install`: the first installation, an upgrade, or the completion of an interrupted one."""

import errno
import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..admin.monitoring.alerts.microsoft_target import SERVICE as MICROSOFT_TARGET
from ..config.editing.create import appliance_config_text, write_config
from ..config.load import config_from_text, load_config
from ..config.model import Config
from ..config.values import Endpoint, format_size, parse_endpoint
from ..server.portal import ONLY_COPY_WARNING, bind
from ..state.store import is_in_use
from ..util.errors import ExpectedError, UsageError
from ..windows.service_command import InstalledService, State
from . import control, firewall, registration, search_path
from .control import Pending
from .data_directory import plan_config_directory, plan_data_directory
from .program import LAUNCHER, PRODUCT, PYTHON, Package, ProgramDirectory, Tree, version_of
from .steps import Plan, Step
from .system import System

_REMOVE_PERMISSION = "remove that permission"
_SPARE_BYTES = 32 << 20  # for partly filled clusters, and so that the server can save its state


@dataclass(frozen=True, slots=True)
class Request:
    """The options of `install`. Paths are absolute."""

    name: str | None = None
    data_dir: Path | None = None
    config: Path | None = None
    portals: tuple[str, ...] = ()
    web: str | None = None
    firewall: bool | None = None
    """If None, the rules are added except in an upgrade: the user may have removed them."""
    autoload_module: bool | None = None
    """None keeps the current setting."""
    allow_downgrade: bool = False

    def matches(self, service: InstalledService) -> bool:
        """Return whether --config and --data-dir, if given, match the service's config."""
        file = service.config
        return (self.config is None or self.config.resolve() == file) and (
            self.data_dir is None or self.data_dir.resolve() == file.parent
        )


class Installation:
    """The plan for one request. Creating it changes nothing, and raises ExpectedError."""

    def __init__(self, system: System, package: Package, request: Request) -> None:
        self._system, self._package, self._request = system, package, request
        self.program = program = ProgramDirectory(system.program_files)
        self.plan = Plan(clean_up=self._prune)
        self.previous_version: str | None = None
        self.will_run = True
        if package.root == program.root:
            raise ExpectedError(f"{program.root} is the destination; unpack the zip elsewhere")
        protected = {program.root, program.versions, program.launcher}
        protected |= {program.module, program.examples}
        registration.require_protected(system, protected, _REMOVE_PERMISSION)
        installed = _select(system, program, request)
        self._plan_copy()
        if installed is None:
            self.service, self.config = self._plan_new_service()
        else:
            self.service = installed._replace(python=self._copy / PYTHON)
            self.config = self._load(installed.config)
            self._plan_existing_service(installed)
        # Upgrade the other services too, so that their old version can be removed.
        for other in services_of(system, program):
            if other.name.lower() != self.service.name.lower():
                self._plan_upgrade(other, load_config(other.config))
        if (current := program.current()) is not None:
            self._require_not_older(version_of(current))
        self._plan_entry_points()
        self._warn_of_other_copies(installed)

    # The program

    def _plan_copy(self) -> None:
        tree, program = self._package.tree, self.program
        self._copy, exists = program.directory_for(self._package)
        if exists:
            return
        free_bytes = shutil.disk_usage(self._system.program_files).free
        if free_bytes < (needed_bytes := tree.size_bytes + _SPARE_BYTES):
            raise ExpectedError(
                f"{program.root} needs {format_size(needed_bytes)} of free space, but has only"
                f" {format_size(free_bytes)}"
            )
        self._add(f"copy the program to {self._copy}", partial(tree.copy_to, self._copy))

    def _plan_entry_points(self) -> None:
        """Plan to switch the launcher, module and PATH once the service runs the new version."""
        system, program, version = self._system, self.program, self._package.version
        launcher = self._package.launcher_for(self._copy)
        if not program.launcher.exists() or program.launcher.read_bytes() != launcher:
            set_launcher = partial(program.set_launcher, launcher)
            self._add(f"make {program.launcher} run version {version}", set_launcher)
        self._plan_files("the PowerShell module", self._package.module, program.module)
        self._plan_files("the example scripts", self._package.examples, program.examples)
        self._plan_autoload()

        def extended_path() -> str:  # read again, in case another installer has changed it
            return search_path.with_directory(system.read_path(), program.root, system.expand)

        if extended_path() != system.read_path():
            self._add(f"add {program.root} to PATH", lambda: system.write_path(extended_path()))
        if system.listed_version() != version:
            list_app = partial(system.list_app, version, program.launcher)
            self._add(f"list version {version} under Installed apps", list_app)
        if others := [copy.name for copy in program.copies() if copy != self._copy]:
            self._add(f"remove version {', '.join(others)}, unless it is in use", self._prune)

    def _plan_files(self, what: str, files: Tree | None, directory: Path) -> None:
        if files is not None and not files.is_copied_to(directory):
            replace = partial(self.program.replace, directory, files)
            self._add(f"copy {what} to {directory}", replace)

    def _plan_autoload(self) -> None:
        program, files = self.program, self._package.autoload
        requested, directory = self._request.autoload_module, program.autoload
        if requested is False:
            self.plan.steps += autoload_removal(program)
        elif files and (requested or program.autoloads) and not files.is_copied_to(directory):
            if not program.autoloads and any(directory.rglob("*.ps?1")):
                raise ExpectedError(f"{directory} holds another module; remove it first")
            registration.require_protected(self._system, {directory}, _REMOVE_PERMISSION)
            description = f"make PowerShell load the module automatically, from {directory}"
            self._add(description, partial(files.copy_to, directory))

    def _prune(self) -> None:
        """Remove the copies that are neither used nor needed for a rollback."""
        program, keep = self.program, {self.program.current(), self._package.root}
        for service in self._system.installed_services():
            keep.add(program.copy_of(service.python))
            if (pending := Pending.load(program, service.name)) and pending.previous:
                keep.add(program.copy_of(pending.previous))
        program.prune(keep)

    def _require_not_older(self, installed: str) -> None:
        version = self._package.version
        self.previous_version = self.previous_version or installed
        if _order(version) < _order(installed) and not self._request.allow_downgrade:
            raise ExpectedError(
                f"version {installed} is installed, which is newer than {version}; to replace it"
                " anyway, use --allow-downgrade"
            )

    def _warn_of_other_copies(self, installed: InstalledService | None) -> None:
        directories = [*filter(None, os.get_exec_path())]
        if installed is not None:
            directories.append(str(installed.python.parent))
        for launcher in sorted({Path(directory, LAUNCHER).absolute() for directory in directories}):
            is_own = launcher.parent in (self.program.root, self._package.root)
            if not is_own and os.path.isfile(launcher):
                self.plan.warnings.append(
                    f"{launcher} is another copy of this program, which is not upgraded; change"
                    f" scripts and scheduled tasks to {self.program.launcher}, and then remove it"
                )

    # The service

    def _plan_new_service(self) -> tuple[InstalledService, Config]:
        system, request, name = self._system, self._request, self._request.name or PRODUCT
        directory = request.data_dir or system.program_data / name
        # Users delete the program's directories, so no data may be kept there.
        for program in (self.program.root, self._package.root):
            if (request.config or directory).resolve().is_relative_to(program.resolve()):
                raise ExpectedError(f"keep the config and the disks outside {program}")
        file = (request.config or plan_data_directory(system, self.plan, directory, name)).resolve()
        for other in system.installed_services():
            if other.config == file:
                raise ExpectedError(f'service "{other.name}" already serves {file}; omit --name')
        if request.config is not None or file.exists():
            config = self._load(file)
        else:
            text = appliance_config_text(file, portals=request.portals, web=request.web)
            config = config_from_text(file, text)
            self._add(f"create the empty config {file}", partial(write_config, file, text, {}))
        if is_in_use(config.server.state_dir):
            raise ExpectedError(f"a server is already running with {file}; stop it first")
        _require_free_ports(system, config, file)
        service = InstalledService(name, self._copy / PYTHON, file)
        restriction = plan_config_directory(system, file, name) if request.config else []
        self.plan.steps += restriction
        self.plan.warnings += registration.warnings_about(
            system, service, config, will_restrict=bool(restriction)
        )
        self._plan_first_start(service, config, exists=False)
        return service, config

    def _plan_first_start(self, service: InstalledService, config: Config, *, exists: bool) -> None:
        system, program, name = self._system, self.program, service.name
        register = registration.register_step(system, service, config, exists=exists)

        def record_and_register() -> None:
            Pending(None).save(program, name)
            if exists:  # the service may still run the interrupted installation's version
                control.abort(system, name)
            register.perform()

        def start() -> None:
            try:
                control.start(system, service, config)
            except BaseException:
                # Remove the service, because Windows would keep restarting it.
                control.abort(system, name)
                registration.remove(system, name)
                Pending.clear(program, name)
                raise
            Pending.clear(program, name)

        self.plan.steps += system.grant_steps(name, config, service.config)
        self._add(register.description, record_and_register)
        self._plan_firewall(name, config, by_default=True)
        self._add(f'start service "{name}"', start)

    def _plan_existing_service(self, installed: InstalledService) -> None:
        system, config, name = self._system, self.config, installed.name
        is_running = system.service_state(name) == State.RUNNING
        is_incomplete = Pending.load(self.program, name) == Pending(None)
        self.plan.warnings += registration.warnings_about(system, installed, config)
        if is_incomplete and not is_running:
            self._plan_first_start(self.service, config, exists=True)
            return
        if is_incomplete:
            # The installation was interrupted, but Windows has rebooted since and started the
            # service.
            self.plan.steps.append(
                registration.register_step(system, installed, config, exists=True)
            )
        warn = self.plan.warnings.append
        self.plan.steps += system.repair_steps(name, config, installed.config, warn)
        self._plan_firewall(name, config, by_default=is_incomplete)
        self.will_run = self._plan_upgrade(installed, config)

    def _plan_upgrade(self, old: InstalledService, config: Config) -> bool:
        """Move a service to the new copy, keeping its settings. Return whether it will run."""
        system, program, name = self._system, self.program, old.name
        new, version = old._replace(python=self._copy / PYTHON), self._package.version
        state, pending = system.service_state(name), Pending.load(program, name)
        if state != State.RUNNING and pending is not None and pending.previous is not None:
            old = old._replace(python=pending.previous)
        status, copy = control.status_if_any(system, config), program.copy_of(old.python)
        if copy is not None:
            self._require_not_older(version_of(copy))
        elif status is not None:
            self._require_not_older(status["server"]["version"])
        is_wanted = pending is not None or state in (State.RUNNING, State.START_PENDING)
        if not is_wanted or system.is_disabled(name):
            if system.service_command(name) != new.command:
                self._add(
                    f'make service "{name}" run version {version}', partial(system.set_command, new)
                )
            how = "disabled" if system.is_disabled(name) else "stopped"
            self.plan.notes.append(f'Service "{name}" is {how}, so it is not started.')
        elif old != new or state != State.RUNNING:
            self.plan.notes += control.stop_effects(system, name, config)
            check = partial(system.check_config, new)
            self._add(f"check {new.config} with version {version}", check)
            upgrade = partial(control.upgrade, system, program, old, new, config)
            self._add(f'restart service "{name}" with version {version}', upgrade)
            return True
        if pending is not None:
            clear = partial(Pending.clear, program, name)
            self._add(f'complete the interrupted installation of service "{name}"', clear)
        return state == State.RUNNING

    def _plan_firewall(self, name: str, config: Config, *, by_default: bool) -> None:
        requested = self._request.firewall
        if requested or (by_default and requested is None):
            self.plan.steps += firewall.package_steps(self._system, name, config)
        elif requested is None:
            self.plan.notes += firewall.upgrade_notes(self._system, name)

    def _load(self, file: Path) -> Config:
        """Load an existing config, which the options must not contradict."""
        config, request = load_config(file), self._request
        portals, web = [*map(parse_endpoint, request.portals)], request.web
        if (portals and portals != [*config.server.portals]) or (
            web and config.server.web != (None if web == "off" else parse_endpoint(web))
        ):
            raise UsageError(f"--portal and --web apply only to a new config; edit {file}")
        return config

    def _add(self, description: str, perform: Callable[[], object]) -> None:
        self.plan.steps.append(Step(description, perform))


def services_of(system: System, program: ProgramDirectory) -> list[InstalledService]:
    """Return the services that run an installed copy."""
    return [service for service in system.installed_services() if program.copy_of(service.python)]


def autoload_removal(program: ProgramDirectory) -> list[Step]:
    """Return the step that undoes --autoload-module, if it is in effect."""
    step = Step(f"delete the PowerShell module {program.autoload}", program.remove_autoload)
    return [step] if program.autoloads else []


def _select(system: System, program: ProgramDirectory, request: Request) -> InstalledService | None:
    """Return the existing service that the request means, or None for a new one."""
    installed = system.installed_services()
    matching = [service for service in installed if request.matches(service)]
    named = registration.find_service(system, request.name or PRODUCT)
    if named is not None and request.matches(named):
        return named
    if request.name is None and matching:
        own = [service for service in matching if program.copy_of(service.python)]
        if len(matching) > 1 and not own:
            names = ", ".join(f'"{service.name}"' for service in matching)
            raise ExpectedError(f"there are several services ({names}); choose one with --name")
        return (own or matching)[0]
    if named is not None:
        raise ExpectedError(
            f'service "{named.name}" already serves {named.config}; to upgrade it, omit --data-dir'
            " and --config, or to add a second service, choose another --name"
        )
    return None


def _require_free_ports(system: System, config: Config, file: Path) -> None:
    server = config.server
    listeners: list[tuple[Endpoint, str]] = [(portal, "--portal") for portal in server.portals]
    if server.web is not None and "web" in server.model_fields_set:
        listeners.append((server.web, "--web"))
    for endpoint, option in listeners:
        try:
            bind(endpoint).close()
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                continue  # the server waits for an address that does not exist yet
            other = Endpoint(endpoint.host, endpoint.port % 65535 + 1)
            remedy = f"change the port in {file}" if file.exists() else f"add {option} {other}"
            user = "another program; stop that program"
            if option == "--portal" and _is_running(system, MICROSOFT_TARGET):
                user = (
                    "Microsoft's iSCSI Target Server, probably; stop and disable its service"
                    f" ({MICROSOFT_TARGET})"
                )
            message = f"{endpoint} is in use by {user}, or {remedy}. {ONLY_COPY_WARNING}"
            raise ExpectedError(message) from error


def _is_running(system: System, name: str) -> bool:
    with suppress(OSError):  # there is no such service
        return system.service_state(name) == State.RUNNING
    return False


def _order(version: str) -> tuple[float, ...]:
    """Return a sort key for a version, in which X.Y.Z.devN precedes X.Y.Z."""
    release, _, development = version.partition("+")[0].partition(".dev")
    numbers = [int(number) for number in re.findall(r"\d+", release)[:3]]
    return (*numbers, int(development) if development.isdigit() else float("inf"))
