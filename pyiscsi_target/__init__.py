"""pyiscsi-target: an iSCSI target in pure Python.

`serve` runs a server in a Python program, and `pyiscsi_target.client` is an initiator.
"""

from typing import TYPE_CHECKING

__all__ = ["StartError", "Target", "__version__", "serve"]

if TYPE_CHECKING:
    from .embedded import StartError, Target, serve

    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Import the server only on first use, because `import pyiscsi_target` must be quick."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name == "__version__":
            from .version import find_version

            return globals().setdefault(name, find_version())
        from . import embedded

        return getattr(embedded, name)
