"""The private directory of the web UI, and how its files are replaced."""

from pathlib import Path
from secrets import token_hex

from ....util.durability import replacing, sync_directory
from ....util.files import remove
from ....util.permissions import open_for_owner
from ...control.private_folder import private_folder_of

DIRECTORY = "web"


def secrets_directory(state_dir: Path) -> Path:
    """Return the directory with the secrets of the server that uses `state_dir`."""
    return private_folder_of(state_dir) / DIRECTORY


def write_secret(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably. Only the owner can read it. Raises OSError."""
    temporary = path.with_name(f".{path.name}.{token_hex(8)}.tmp")  # several processes may write
    with replacing(path, temporary, open_for_owner) as file:
        file.write(content)


def remove_secret(path: Path) -> bool:
    """Delete a file durably, and return whether it existed. Raises OSError."""
    try:
        remove(path)
    except FileNotFoundError:
        return False
    sync_directory(path.parent)
    return True
