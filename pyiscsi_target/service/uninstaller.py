"""Plans `uninstall`, which removes what `install` has added, except for the data directory."""

import sys
import time
from pathlib import Path

from ..util.errors import ExpectedError
from . import control, registration, search_path
from .control import Pending
from .installer import autoload_removal, services_of
from .program import PRODUCT, ProgramDirectory
from .steps import Plan, Step
from .system import System

EXIT_POLLS = 30  # a service's processes exit shortly after it has reported that it stopped


class Uninstallation:
    """The plan for `uninstall`. Creating it changes nothing, and may raise ExpectedError."""

    def __init__(self, system: System) -> None:
        self._system = system
        self.program = program = ProgramDirectory(system.program_files)
        self.services = services_of(system, program)
        self.plan = plan = Plan()
        self.in_use: list[Path] = []
        """After the steps: the files that Windows will delete when it restarts."""
        for service in self.services:
            plan.steps += registration.plan_service_uninstall(system, service.name).steps
        plan.steps += autoload_removal(program)

        def shortened_path() -> str:
            return search_path.without_directory(system.read_path(), program.root, system.expand)

        if shortened_path() != system.read_path():
            description = f"remove {program.root} from PATH"
            plan.steps.append(Step(description, lambda: system.write_path(shortened_path())))
        if system.listed_version() is not None:
            plan.steps.append(Step("remove the entry under Installed apps", system.unlist_app))
        if program.has_files():
            plan.steps.append(Step(f"delete the program from {program.root}", self._delete_files))
        if not plan.steps:
            others = system.installed_services()
            hint = f"; to remove a service, use: {PRODUCT} service uninstall --name "
            raise ExpectedError(
                f"the program is not installed in {program.root}"
                + (hint + others[0].name if others else "")
            )

    def _delete_files(self) -> None:
        """Delete the installed program.

        This must be the last step, because this process may run from the deleted copy, and can then
        import no more modules.
        """
        program = self.program
        Pending.clear(program)
        program.remove()
        if not program.copy_of(Path(sys.executable)):
            for _ in range(EXIT_POLLS):
                if not program.delete_leftovers():
                    break
                time.sleep(control.POLL_S)
        self.in_use = program.delete_leftovers()
        # The leftovers have unique names, so deleting them later cannot harm a new installation.
        if self.in_use:
            for path in (*self.in_use, program.versions, program.root):
                self._system.delete_at_restart(path)
