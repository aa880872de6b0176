"""A Windows for the installer: real files, and a model of everything else."""

from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from pyiscsi_target.admin.control import NotRunning
from pyiscsi_target.service.installer import Installation, Request
from pyiscsi_target.service.program import LAUNCHER, PYTHON, Package, ProgramDirectory, version_of
from pyiscsi_target.service.uninstaller import Uninstallation
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.windows.firewall_policy import Policy, parse_rule
from pyiscsi_target.windows.sddl import Descriptor
from pyiscsi_target.windows.service_command import InstalledService, State

NAME = "pyiscsi-target"
PATH = r"%SystemRoot%\system32;C:\Tools;"
PRIVATE = "O:BAD:P(A;OICI;FA;;;BA)"
MODULE = "python/Lib/site-packages/pyiscsi_target/PyIscsiTarget/PyIscsiTarget.psd1"


@dataclass
class Service:
    command: str
    state: State = State.STOPPED
    is_disabled: bool = False
    running: str | None = None  # the version
    registrations: int = 0
    starts: int = 0


@dataclass
class FakeWindows:
    """`faults` maps a version to what goes wrong with it: check, start, hang, crash or disk."""

    root: Path
    services: dict[str, Service] = field(default_factory=dict)
    faults: dict[str, str] = field(default_factory=dict)
    sddl: dict[Path, str] = field(default_factory=dict)
    restricted: list[Path] = field(default_factory=list)
    rules: dict[str, tuple[list[int], str]] = field(default_factory=dict)
    harmful: list[str] = field(default_factory=list)
    status_error: Exception | None = None
    deleted_at_restart: list[Path] = field(default_factory=list)
    path: str = PATH
    app: str | None = None

    def __post_init__(self):
        self.program_files, self.program_data = self.root / "Program Files", self.root / "Data"
        self.program_files.mkdir(parents=True)
        self.program_data.mkdir()
        self.program = ProgramDirectory(self.program_files)
        self.config = self.program_data / NAME / "config.toml"

    # For tests

    def on_change(self):
        """Called before each change to the system, so that a test can interrupt the installer."""

    def package(self, version):
        root = self.root / "Downloads" / version
        files = {
            LAUNCHER: "MZ#!<launcher_dir>\\python\\python.exe -I\r\nPK",
            PYTHON: version,
            MODULE: version,
            Path(MODULE).with_name("Autoload") / "IscsiTarget.psd1": version,
            "examples/hyper-v/Save-Lab.ps1": version,
            "python/Lib/__pycache__/os.pyc": "",
        }
        for name, text in files.items() if not root.exists() else ():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        return Package(root, version)

    def plan(self, version, **options):
        if not (self.config.exists() or self.services or "config" in options):
            options = {"portals": ("127.0.0.1:0",), "web": "off", **options}
        return Installation(self, self.package(version), Request(**options))

    def install(self, version, **options):
        (installation := self.plan(version, **options)).plan.perform()
        return installation

    def uninstall(self):
        (uninstallation := Uninstallation(self)).plan.perform()
        return uninstallation

    def add_pip_service(self, name, config):
        """Add a running service, with the command line that releases have registered."""
        python = self.program.root / "Scripts/python.exe"
        python.parent.mkdir(parents=True, exist_ok=True)
        python.write_text("0.1.9")
        python.with_name(LAUNCHER).touch()
        command = f'"{python}" -I -m pyiscsi_target service run --name {name} {config}'
        self.services[name] = Service(command, State.RUNNING, running="0.1.9")

    def versions(self):
        return [path.name for path in sorted(self.program.versions.glob("*"))]

    def launched_version(self):
        return (current := self.program.current()) and version_of(current)

    # The System protocol

    def installing(self):
        return nullcontext()

    def installed_services(self):
        self.on_change()  # cleaning up starts with this, which a killed installer cannot do
        parsed = (InstalledService.parse(name, one.command) for name, one in self.services.items())
        return [service for service in parsed if service]

    def service_command(self, name):
        return self.services[name].command if name in self.services else None

    def is_disabled(self, name):
        return self.services[name].is_disabled

    def service_state(self, name):
        if name not in self.services:
            raise OSError("no such service")
        return self.services[name].state

    def register_service(self, service, shutdown_s):
        self.on_change()
        self.services.setdefault(service.name, Service(service.command))
        self.set_command(service)
        self.services[service.name].registrations += 1

    def set_command(self, service):
        self.on_change()
        self.services[service.name].command = service.command

    def request_start(self, name):
        self.on_change()
        service = self.services[name]
        parsed = InstalledService.parse(name, service.command)
        assert parsed is not None
        assert service.state == State.STOPPED
        version = parsed.python.read_text()
        service.starts += 1
        if self.faults.get(version) == "start":
            with parsed.log.open("a") as log:
                log.write(f'level=error event=start_failed error="broken {version}"\n')
        elif self.faults.get(version) == "hang":
            service.state = State.START_PENDING
        else:
            service.state, service.running = State.RUNNING, version
        self.on_change()

    def request_stop(self, name):
        assert self.services[name].state == State.RUNNING
        self.kill_service(name)

    def kill_service(self, name):
        self.on_change()
        self.services[name].state, self.services[name].running = State.STOPPED, None

    def delete_service(self, name):
        self.on_change()
        assert self.services.pop(name).state == State.STOPPED

    def check_config(self, service):
        if self.faults.get(service.python.read_text()) == "check":
            raise ExpectedError("blocked")

    def server_status(self, config):
        if self.status_error:
            raise self.status_error
        for name, service in self.services.items():
            if self.faults.get(service.running or "") == "crash":
                self.kill_service(name)
            parsed = InstalledService.parse(name, service.command)
            if (
                parsed
                and service.running
                and parsed.config.parent == config.server.state_dir.parent
            ):
                ready = self.faults.get(service.running) != "disk"
                return {
                    "server": {"version": service.running},
                    "disks": [
                        {
                            "name": "data",
                            "ready": ready,
                            "problem": None if ready else "unreadable",
                        },
                        {"name": "lost", "ready": False, "problem": "missing"},
                    ],
                    "if_stopped": {"lines": [], "harmful": self.harmful},
                }
        raise NotRunning("no server is running")

    def descriptor(self, path):
        path.stat()
        return Descriptor.parse(self.sddl.get(path, PRIVATE))

    def current_user_sid(self):
        return "S-1-5-21-1-2-3-500"

    def restrict(self, directory, service_sid):
        self.on_change()
        self.restricted.append(directory)
        self.sddl[directory] = f"{PRIVATE}(A;OICI;0x1301bf;;;{service_sid})"

    def grant_steps(self, name, config, file):
        return []

    def grant_warnings(self, config, file):
        return []

    def repair_steps(self, name, config, file, warn):
        return []

    def port_warnings(self, config):
        return []

    def firewall_policy(self):
        def text(name, scope):
            profiles = [] if scope == "any" else scope.split()[0].split(",")
            return "|".join([f"Name={name}", *(f"Profile={one}" for one in profiles)])

        return Policy({}, [parse_rule(text(name, rule[1])) for name, rule in self.rules.items()])

    def allow_ports(self, rule, ports, profiles, *, lan_only):
        self.on_change()
        _, scope = self.rules.get(rule, ([], f"{profiles} LAN" if lan_only else profiles))
        self.rules[rule] = ([*ports], scope)

    def delete_rule(self, rule):
        self.on_change()
        self.rules.pop(rule, None)

    def read_path(self):
        return self.path

    def write_path(self, value):
        self.on_change()
        self.path = value

    def expand(self, text):
        return text

    def listed_version(self):
        return self.app

    def list_app(self, version, launcher):
        self.on_change()
        self.app = version

    def unlist_app(self):
        self.on_change()
        self.app = None

    def delete_at_restart(self, path):
        self.deleted_at_restart.append(path)
