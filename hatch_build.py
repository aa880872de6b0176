"""Puts the man page into the wheel, which the commands themselves describe."""

import platform
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MAN_PAGE = "share/man/man1/pyiscsi-target.1"


class ManPage(BuildHookInterface):
    PLUGIN_NAME = "custom"

    def dependencies(self) -> list[str]:
        """Return what the commands import, unless pip asks for an editable install.

        That has no man page, and would otherwise install every dependency twice.
        """
        # Otherwise, pip would report the wrong version only after the man page had failed.
        if platform.python_version() not in self.metadata.core.python_constraint:
            sys.exit(
                f"pyiscsi-target needs Python {self.metadata.core.requires_python}, but this is"
                f" {platform.python_version()}. To install it, see docs/installation.md."
            )
        if "get_requires_for_build_editable" in sys.argv:
            return []
        return list(self.metadata.core.dependencies)

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        sys.path[:0] = [self.root, str(Path(self.root, "docs"))]
        from man_page import man_page

        self._folder = tempfile.TemporaryDirectory()
        page = Path(self._folder.name, "pyiscsi-target.1")
        page.write_text(man_page(self.metadata.version), encoding="utf-8")
        build_data["shared_data"][str(page)] = MAN_PAGE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if version != "editable":
            self._folder.cleanup()
