"""Accounts and file permissions. Every function raises OSError if Windows reports a failure."""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR
from pathlib import Path

from .api import allocated, bind, closing, kernel32
from .sddl import Access, Descriptor, protected_sddl

assert sys.platform == "win32"  # for mypy

_SE_FILE_OBJECT, _OWNER_INFORMATION, _DACL_INFORMATION = 1, 0x1, 0x4
_PROTECTED_DACL, _UNPROTECTED_DACL = 0x8000_0000, 0x2000_0000
_GRANT_ACCESS, _INHERIT_TO_FILES_AND_DIRECTORIES = 1, 0x3
_TOKEN_QUERY, _TOKEN_USER = 0x8, 1


class _Trustee(ctypes.Structure):
    _fields_ = (
        ("multiple_trustee", c_void_p),
        ("multiple_trustee_operation", DWORD),
        ("form", DWORD),  # 0: `sid` is a SID
        ("type", DWORD),
        ("sid", c_void_p),
    )


class _ExplicitAccess(ctypes.Structure):
    _fields_ = (("rights", DWORD), ("mode", DWORD), ("inheritance", DWORD), ("trustee", _Trustee))


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", DWORD), ("descriptor", c_void_p), ("inherit_handle", BOOL))


_P, _S = c_void_p, LPCWSTR
_SECURITY = (_S, DWORD, DWORD, _P, _P, _P, _P)
_get_security = bind("GetNamedSecurityInfoW", DWORD, *_SECURITY, _P, returns_code=True)
_set_security = bind("SetNamedSecurityInfoW", DWORD, *_SECURITY, returns_code=True)
_set_file_security = bind("SetFileSecurityW", BOOL, _S, DWORD, _P)
_set_entries = bind("SetEntriesInAclW", DWORD, DWORD, _P, _P, _P, returns_code=True)
_to_sddl = bind(
    "ConvertSecurityDescriptorToStringSecurityDescriptorW", BOOL, _P, DWORD, DWORD, _P, _P
)
_from_sddl = bind("ConvertStringSecurityDescriptorToSecurityDescriptorW", BOOL, _S, DWORD, _P, _P)
_get_owner = bind("GetSecurityDescriptorOwner", BOOL, _P, _P, _P)
_get_dacl = bind("GetSecurityDescriptorDacl", BOOL, _P, _P, _P, _P)
_look_up_account = bind("LookupAccountNameW", BOOL, _S, _S, _P, _P, _P, _P, _P)
_parse_sid = bind("ConvertStringSidToSidW", BOOL, _S, _P)
_format_sid = bind("ConvertSidToStringSidW", BOOL, _P, _P)
_open_token = bind("OpenProcessToken", BOOL, HANDLE, DWORD, _P)
_query_token = bind("GetTokenInformation", BOOL, HANDLE, DWORD, _P, DWORD, _P)


def is_administrator() -> bool:
    """Return True if this process is elevated."""
    return bool(ctypes.WinDLL("shell32").IsUserAnAdmin())


def current_user_sid() -> str:
    token, user = HANDLE(), (c_void_p * 32)()  # TOKEN_USER starts with a pointer to the SID
    _open_token(HANDLE(-1), _TOKEN_QUERY, byref(token))  # -1 is the current process
    with closing(token.value or 0, kernel32.CloseHandle), allocated() as text:
        _query_token(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD()))
        _format_sid(user[0], byref(text))
        return ctypes.wstring_at(text)


def computer_sid() -> str:
    """Return the SID of this computer's domain account. Raises OSError in a workgroup."""
    sid, domain = (DWORD * 17)(), ctypes.create_unicode_buffer(256)  # SECURITY_MAX_SID_SIZE
    sid_size, domain_size = byref(DWORD(ctypes.sizeof(sid))), byref(DWORD(len(domain)))
    name = f"{os.environ.get('COMPUTERNAME')}$"
    _look_up_account(None, name, sid, sid_size, domain, domain_size, byref(DWORD()))
    with allocated() as text:
        _format_sid(sid, byref(text))
        return ctypes.wstring_at(text)


def sddl_of(path: Path) -> str:
    """Return the owner and the DACL of a file or directory."""
    parts = _OWNER_INFORMATION | _DACL_INFORMATION
    with allocated() as descriptor, allocated() as text:
        with _naming(path):
            target = (str(path), _SE_FILE_OBJECT, parts)
            _get_security(*target, None, None, None, None, byref(descriptor))
        _to_sddl(descriptor, 1, parts, byref(text), None)
        return ctypes.wstring_at(text)


def _set_sddl(path: Path, sddl: str) -> None:
    """Replace the DACL, and the owner if `sddl` has one. Windows updates inherited entries.

    In the root of a drive, only the DACL of the directory itself is replaced.
    """
    owner, dacl = c_void_p(), c_void_p()
    with allocated() as descriptor, _naming(path):
        _from_sddl(sddl, 1, byref(descriptor), None)
        if path == path.parent:  # SetNamedSecurityInfo would visit every file on the drive
            _set_file_security(str(path), _DACL_INFORMATION, descriptor)
            return
        _get_owner(descriptor, byref(owner), byref(BOOL()))
        _get_dacl(descriptor, byref(BOOL()), byref(dacl), byref(BOOL()))
        parts = _dacl_part(sddl) | (_OWNER_INFORMATION if owner else 0)
        _set_security(str(path), _SE_FILE_OBJECT, parts, owner, None, dacl, None)


def _dacl_part(sddl: str) -> int:
    """Return the flags for setting a DACL, which block inheritance if `sddl` is protected."""
    is_protected = Descriptor.parse(sddl).is_protected
    return _DACL_INFORMATION | (_PROTECTED_DACL if is_protected else _UNPROTECTED_DACL)


def set_dacl(path: Path, sddl: str) -> None:
    """Replace the DACL with the one in `sddl`, which can come from `sddl_of`."""
    if (start := sddl.find("D:")) >= 0:
        _set_sddl(path, sddl[start:])


def create_directory(path: Path, sddl: str) -> None:
    """Create a directory that has this DACL from the start, if its file system supports that."""
    with allocated() as descriptor, _naming(path):
        _from_sddl(sddl, 1, byref(descriptor), None)
        attributes = _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
        if not kernel32.CreateDirectoryW(LPCWSTR(str(path)), byref(attributes)):
            raise ctypes.WinError(ctypes.get_last_error())


def restrict(directory: Path, service_sid: str) -> None:
    """Give a directory to the administrators, and allow only them, SYSTEM and one service.

    The files in it keep their owners, and the ACL entries that they do not inherit.
    """
    _set_sddl(directory, "O:BA" + protected_sddl({service_sid: Access.MODIFY}))


def grant(path: Path, sid: str, rights: int) -> None:
    """Add an entry to the DACL. For a directory, Windows propagates it to the contents."""
    inheritance = _INHERIT_TO_FILES_AND_DIRECTORIES if path.is_dir() else 0
    target, old = (str(path), _SE_FILE_OBJECT, _DACL_INFORMATION, None, None), c_void_p()
    with allocated() as descriptor, allocated() as trustee, allocated() as new, _naming(path):
        _get_security(*target, byref(old), None, byref(descriptor))
        if not old:  # no DACL means full access for everyone, which one entry would revoke
            return
        _parse_sid(sid, byref(trustee))
        entry = _ExplicitAccess(rights, _GRANT_ACCESS, inheritance, _Trustee(sid=trustee))
        _set_entries(1, byref(entry), old, byref(new))
        _set_security(str(path), _SE_FILE_OBJECT, _dacl_part(sddl_of(path)), None, None, new, None)


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Add the path to an error, as the functions of `os` do."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        raise
