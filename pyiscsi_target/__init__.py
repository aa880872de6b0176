"""pyiscsi-target: an iSCSI target in pure Python.

`serve` runs a server in a Python program, and `pyiscsi_target.client` is an initiator.
"""

from typing import TYPE_CHECKING

__all__ = ["StartError", "Target", "__version__", "serve"]

try:
    from ._version import __version__  # type: ignore[import-not-found, unused-ignore]
except ImportError:  # a build or an installation writes that module
    __version__ = "0.0.0"

if TYPE_CHECKING:
    from .embedded import StartError, Target, serve
else:

    def __getattr__(name: str) -> object:
        """Import the server only on first use, because `import pyiscsi_target` must be quick."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import embedded

        return getattr(embedded, name)
