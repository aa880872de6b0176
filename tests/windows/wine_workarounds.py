"""Workarounds for Wine 8, which the tests add to their copy of Windows' Python."""

import _frozen_importlib_external as importer
import _winapi
import ctypes
import nt
import socket
import stat
import sys
import zipimport
from _io import BytesIO
from _thread import RLock
from ctypes import wintypes
from types import SimpleNamespace

# Python uses CopyFile2 and WMI only if they are available. Wine's terminate the process.
vars(_winapi).pop("CopyFile2", None)
sys.modules["_wmi"] = None

# A non-blocking send fails with WSAEWOULDBLOCK while another thread's send is still returning.
# asyncio treats that as a full buffer, so `call_soon_threadsafe` would not wake the event loop.
_send = socket.socket.send
_send_lock = RLock()  # a signal handler may also send


def _send_serially(connection, *arguments):
    if connection.getblocking():
        return _send(connection, *arguments)
    with _send_lock:
        return _send(connection, *arguments)


socket.socket.send = _send_serially

# Each stat or fstat makes four round trips to Wine's mount manager, which is two thirds of the
# start-up time. The rest of this file lets imports do without them, and changes nothing else.
_UNIX_EPOCH_S = 11_644_473_600  # since 1601
_get_attributes = ctypes.WinDLL("kernel32", use_last_error=True).GetFileAttributesExW
_archives = {}


def _stat(path):
    data = (wintypes.DWORD * 9)()  # WIN32_FILE_ATTRIBUTE_DATA
    if not _get_attributes(path, 0, data):
        raise ctypes.WinError(ctypes.get_last_error())
    is_directory = data[0] & stat.FILE_ATTRIBUTE_DIRECTORY
    return SimpleNamespace(
        st_mode=(stat.S_IFDIR if is_directory else stat.S_IFREG) | 0o666,
        st_mtime=(data[6] << 32 | data[5]) / 1e7 - _UNIX_EPOCH_S,
        st_size=data[7] << 32 | data[8],
    )


def _read(path):
    descriptor = nt.open(path, nt.O_RDONLY | nt.O_BINARY)
    try:
        return b"".join(iter(lambda: nt.read(descriptor, 1 << 18), b""))
    finally:
        nt.close(descriptor)


def _open_archive(path):
    if path not in _archives:
        _archives[path] = _read(path)
    return BytesIO(_archives[path])


importer._path_stat = _stat
importer.FileLoader.get_data = lambda _, path: _read(path)
zipimport._io = SimpleNamespace(open_code=_open_archive)
