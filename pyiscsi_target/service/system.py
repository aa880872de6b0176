"""What an installation needs from Windows, apart from ordinary files."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from ..admin.control import Json
from ..config.model import Config
from ..windows.firewall_policy import Policy
from ..windows.sddl import Access, Descriptor
from ..windows.service_command import InstalledService
from .steps import Step


class System(Protocol):
    """`windows_system.Windows` implements this. Methods raise OSError or ExpectedError."""

    program_files: Path
    program_data: Path

    def installing(self) -> AbstractContextManager[object]:
        """Require an administrator, and exclude other installers until the block ends."""

    # Services

    def installed_services(self) -> list[InstalledService]: ...

    def service_command(self, name: str) -> str | None:
        """Return the command line of any service, or None if there is no such service."""

    def is_disabled(self, name: str) -> bool: ...

    def service_state(self, name: str) -> int: ...

    def register_service(self, service: InstalledService, shutdown_s: float) -> None:
        """Create a service, or reset all of its settings."""

    def set_command(self, service: InstalledService) -> None:
        """Change only the command line, which takes effect at the next start."""

    def request_start(self, name: str) -> None: ...

    def request_stop(self, name: str) -> None: ...

    def kill_service(self, name: str) -> None: ...

    def delete_service(self, name: str) -> None: ...

    # The server

    def check_config(self, service: InstalledService) -> None:
        """Raise ExpectedError unless the service's program runs and accepts its config."""

    def server_status(self, config: Config) -> Json:
        """Return the status of the server of `config`, of any version. Raises ControlError."""

    # Permissions

    def descriptor(self, path: Path) -> Descriptor: ...

    def current_user_sid(self) -> str: ...

    def restrict(self, directory: Path, service_sid: str) -> None:
        """Let only administrators and the service access a directory."""

    def grant_steps(self, name: str, config: Config, file: Path) -> list[Step]:
        """Return the steps that give the service access to the directories of its config."""

    def repair_steps(
        self, name: str, config: Config, file: Path, warn: Callable[[str], None]
    ) -> list[Step]:
        """Return the steps that repair access inside directories that were granted before.

        `warn` receives a warning for each other path that the service cannot access.
        """

    def grant_warnings(self, config: Config, file: Path) -> list[str]: ...

    # Settings

    def port_warnings(self, config: Config) -> list[str]:
        """Return a warning if Microsoft's target would take a portal's port at the next boot."""

    def firewall_policy(self) -> Policy: ...

    def allow_ports(
        self, rule: str, ports: Sequence[int], profiles: str, *, lan_only: bool
    ) -> None:
        """Add an inbound firewall rule. If it exists, change only its ports.

        `lan_only` limits it to the local subnet, and excludes Wi-Fi and remote access interfaces.
        """

    def delete_rule(self, rule: str) -> None: ...

    def read_path(self) -> str:
        """Return the machine's PATH without expanding its variables."""

    def write_path(self, value: str) -> None: ...

    def expand(self, text: str) -> str:
        """Expand the %VARIABLES% in `text`."""

    def listed_version(self) -> str | None:
        """Return this program's version under "Installed apps", or None if it is not listed."""

    def list_app(self, version: str, launcher: Path) -> None: ...

    def unlist_app(self) -> None: ...

    def delete_at_restart(self, path: Path) -> None:
        """Have a file, or a directory that is empty by then, deleted when Windows next starts."""


def accounts_with(system: System, access: Access, path: Path, *trusted: str) -> str:
    """Return the names of the ordinary accounts that have any of `access`, or ""."""
    if path == path.parent:
        access &= ~Access.DELETE  # a root directory cannot be deleted or renamed
    trusted = (system.current_user_sid(), *trusted)
    return ", ".join(system.descriptor(path).writers(access, trusted))
