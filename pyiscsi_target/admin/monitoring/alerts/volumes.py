"""The alert for state and images that would be deleted with the container."""

import asyncio
import os
import shlex
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from ....config.messages import KeyPath
from ....config.model import Config
from ....util.long_lists import abbreviated
from ....util.os_errors import VOLUME
from ....util.remedy import Remedy
from ....util.restart_command import this_container
from ....util.threads import run_in_thread
from ...hosting.container_files import STATE_DIR, data_without_volume
from .alert import NAMES_SHOWN, Alert


class VolumeAlert:
    """Raises one alert for all state and images that are on no volume of the container.

    A dismissal lasts until the server restarts, or until another path is affected.
    """

    def __init__(self, config: Callable[[], Config], base_dir: Path) -> None:
        self._config = config
        self._base_dir = base_dir
        self._lock = asyncio.Lock()
        self._paths: set[Path] = set()
        self._dismissed: set[Path] = set()
        self._alert: Alert | None = None

    async def check(self) -> None:
        """Update the alert for the running config.

        Only a new config can change the result, because the mounts of a container do not change.
        """
        if VOLUME not in os.environ:
            return
        # Without the lock, the result for an older config could arrive last.
        async with self._lock:
            config = self._config()
            found = await run_in_thread(partial(data_without_volume, config, self._base_dir))
        self._paths = set(found.values())
        self._alert = None
        if not self._dismissed.issuperset(self._paths):
            self._alert = _alert_for(found)

    def dismiss(self) -> None:
        self._dismissed = self._paths
        self._alert = None

    def find(self, config_file: str) -> Iterator[Alert]:
        if self._alert is not None:
            dismiss = Remedy("Dismiss", "dismiss-alert", {"alert": "no_volume"}, config_file)
            yield replace(self._alert, others=[dismiss])


def volume_warning(config: Config, base_dir: Path) -> str | None:
    """Return the alert as one line, for a command's warnings. Blocking."""
    paths = data_without_volume(config, base_dir)
    if not paths:
        return None
    alert = _alert_for(paths)
    return f"{alert.text} {alert.remedy} {alert.command or ''}".rstrip()


def _alert_for(paths: dict[KeyPath, Path]) -> Alert:
    names = abbreviated(map(str, paths.values()), NAMES_SHOWN)
    text = (
        "Removing or recreating this container deletes the state or disk images that are on no"
        f" volume: {', '.join(names)}."
    )
    container = this_container()
    if container is None or container.engine != "docker":
        remedy = "To keep them, first make a backup to a volume, and then restore it onto a volume."
        return Alert("no_volume", text, remedy, extent=len(paths))
    saved = f"saved-{container.id}"
    # `mkdir` fails if the directory exists, so an earlier copy is never overwritten.
    steps = [f"mkdir {saved}", f"docker stop -t 70 {container.id}"]
    volumes = []
    for path in _paths_to_copy(paths):
        source = shlex.quote(f"{container.id}:{path}")
        parent = shlex.quote(f"{saved}{path.parent}")
        if path.parent.name:
            steps.append(f"mkdir -p {parent}")
        steps.append(f"docker cp {source} - | sudo tar -xC {parent}")  # tar keeps the owners
        volumes.append(f"./{saved}{path}:{path}")
    remedy = (
        f"To keep them, copy them out, and only then mount {' and '.join(volumes)}. The copies are"
        " not sparse. If the container was started with --rm, stopping it deletes it, so make a"
        " backup to a volume instead. Otherwise, run this on the Docker host:"
    )
    return Alert("no_volume", text, remedy, " && ".join(steps), extent=len(paths))


def _paths_to_copy(paths: dict[KeyPath, Path]) -> list[Path]:
    """Return the outermost directories that contain `paths`, so that a copy has the snapshots."""
    volume = Path(os.environ[VOLUME])
    found = set()
    for key, path in paths.items():
        if path.is_relative_to(volume):
            found.add(volume)
        elif path.parent.name and key != STATE_DIR:
            found.add(path.parent)
        else:
            found.add(path)
    return sorted(path for path in found if found.isdisjoint(path.parents))
