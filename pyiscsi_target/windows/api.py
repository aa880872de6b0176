"""Binds Win32 functions so that a failure raises OSError."""

# On Linux, mypy must see these names too, because other modules import them unconditionally.
# mypy: disable-error-code="attr-defined"

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import c_void_p
from typing import Any

_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
kernel32.LocalFree.argtypes = kernel32.CloseHandle.argtypes = (c_void_p,)


def bind(name: str, result: Any, *arguments: Any, returns_code: bool = False) -> Any:
    """Bind a function whose result is 0 on failure or, with `returns_code`, an error code."""

    def check(value: Any, *_: object) -> Any:
        if bool(value) == returns_code:
            raise ctypes.WinError(value if returns_code else ctypes.get_last_error())
        return value

    function = _advapi32[name]
    function.restype, function.argtypes, function.errcheck = result, arguments, check
    return function


@contextmanager
def closing(handle: int, close: Callable[[int], object]) -> Iterator[int]:
    try:
        yield handle
    finally:
        close(handle)


@contextmanager
def allocated() -> Iterator[c_void_p]:
    """Yield a pointer for a call to set to LocalAlloc memory, which is freed after the block."""
    pointer = c_void_p()
    try:
        yield pointer
    finally:
        kernel32.LocalFree(pointer)
