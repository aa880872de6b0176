"""ctypes bindings for the service control manager, file permissions and the Event Log.

Every function raises OSError if Windows reports a failure.
"""

import ctypes
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from ctypes import POINTER, byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPWSTR, WORD
from enum import IntEnum
from pathlib import Path
from typing import Any

assert sys.platform == "win32"  # for mypy

ERROR_SERVICE_EXISTS = 1073
ERROR_NOT_STARTED_BY_SCM = 1063  # ERROR_FAILED_SERVICE_CONTROLLER_CONNECT
_ERROR_CALL_NOT_IMPLEMENTED, _ERROR_INVALID_LEVEL, _ERROR_SERVICE_SPECIFIC_ERROR = 120, 124, 1066
_SC_MANAGER_CONNECT_AND_CREATE, _SERVICE_ALL_ACCESS = 0x3, 0xF01FF
_OWN_PROCESS, _AUTO_START, _ERROR_NORMAL = 0x10, 2, 1
_CONTROL_STOP, _CONTROL_INTERROGATE, _CONTROL_SHUTDOWN, _CONTROL_PRESHUTDOWN = 1, 4, 5, 0xF
_ACCEPT_STOP_AND_SHUTDOWN = 0x1 | 0x4 | 0x100  # STOP, SHUTDOWN, PRESHUTDOWN
_ACTION_RESTART, _SID_TYPE_UNRESTRICTED = 1, 1
_FAILURE_COUNT_RESET_S = 3600
_SE_FILE_OBJECT, _OWNER_INFORMATION, _DACL_INFORMATION = 1, 0x1, 0x4
_GRANT_ACCESS, _INHERIT_TO_FILES_AND_DIRECTORIES = 1, 0x3
_EVENTLOG_ERROR, _EVENT_ID, _EVENT_LENGTH_MAX = 1, 1, 30_000
_TOKEN_QUERY, _TOKEN_USER = 0x8, 1


class State(IntEnum):
    """The states of a service that this one uses."""

    STOPPED = 1
    START_PENDING = 2
    STOP_PENDING = 3
    RUNNING = 4


class _Setting(IntEnum):
    """The information levels of ChangeServiceConfig2."""

    DESCRIPTION = 1
    FAILURE_ACTIONS = 2
    FAILURE_ACTIONS_FLAG = 4
    SID_INFO = 5
    REQUIRED_PRIVILEGES = 6
    PRESHUTDOWN_INFO = 7


_Status = DWORD * 7  # SERVICE_STATUS: type, state, controls, two exit codes, checkpoint, wait hint
_ServiceMain = ctypes.WINFUNCTYPE(None, DWORD, POINTER(LPWSTR))
_Handler = ctypes.WINFUNCTYPE(DWORD, DWORD, DWORD, c_void_p, c_void_p)


class _TableEntry(ctypes.Structure):
    _fields_ = (("name", LPCWSTR), ("main", _ServiceMain))


class _FailureActions(ctypes.Structure):
    _fields_ = (
        ("reset_period_s", DWORD),
        ("reboot_message", LPCWSTR),
        ("command", LPCWSTR),
        ("count", DWORD),
        ("actions", POINTER(DWORD)),  # pairs of type and delay in ms
    )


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


_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.LocalFree.argtypes = _kernel32.CloseHandle.argtypes = (c_void_p,)


def _bind(name: str, result: Any, *arguments: Any, returns_code: bool = False) -> Any:
    """Bind a function whose result is 0 on failure or, with `returns_code`, an error code."""

    def check(value: Any, *_: object) -> Any:
        if bool(value) == returns_code:
            raise ctypes.WinError(value if returns_code else ctypes.get_last_error())
        return value

    function = _advapi32[name]
    function.restype, function.argtypes, function.errcheck = result, arguments, check
    return function


_P, _S = c_void_p, LPCWSTR
_CONFIG = (DWORD, DWORD, DWORD, _S, _S, _P, _S, _S, _S)  # from the service type to the password
_open_manager = _bind("OpenSCManagerW", HANDLE, _S, _S, DWORD)
_create_service = _bind("CreateServiceW", HANDLE, HANDLE, _S, _S, DWORD, *_CONFIG)
_open_service = _bind("OpenServiceW", HANDLE, HANDLE, _S, DWORD)
_change_config = _bind("ChangeServiceConfigW", BOOL, HANDLE, *_CONFIG, _S)
_change_setting = _bind("ChangeServiceConfig2W", BOOL, HANDLE, DWORD, _P)
_query_status = _bind("QueryServiceStatus", BOOL, HANDLE, _P)
_control_service = _bind("ControlService", BOOL, HANDLE, DWORD, _P)
_delete_service = _bind("DeleteService", BOOL, HANDLE)
_close_service = _bind("CloseServiceHandle", BOOL, HANDLE)
_start_dispatcher = _bind("StartServiceCtrlDispatcherW", BOOL, _P)
_register_handler = _bind("RegisterServiceCtrlHandlerExW", HANDLE, _S, _Handler, _P)
_set_status = _bind("SetServiceStatus", BOOL, HANDLE, _P)
_SECURITY = (_S, DWORD, DWORD, _P, _P, _P, _P)
_get_security = _bind("GetNamedSecurityInfoW", DWORD, *_SECURITY, _P, returns_code=True)
_set_security = _bind("SetNamedSecurityInfoW", DWORD, *_SECURITY, returns_code=True)
_set_entries = _bind("SetEntriesInAclW", DWORD, DWORD, _P, _P, _P, returns_code=True)
_to_sddl = _bind(
    "ConvertSecurityDescriptorToStringSecurityDescriptorW", BOOL, _P, DWORD, DWORD, _P, _P
)
_parse_sid = _bind("ConvertStringSidToSidW", BOOL, _S, _P)
_format_sid = _bind("ConvertSidToStringSidW", BOOL, _P, _P)
_open_token = _bind("OpenProcessToken", BOOL, HANDLE, DWORD, _P)
_query_token = _bind("GetTokenInformation", BOOL, HANDLE, DWORD, _P, DWORD, _P)
_open_event_source = _bind("RegisterEventSourceW", HANDLE, _S, _S)
_report_event = _bind("ReportEventW", BOOL, HANDLE, WORD, WORD, DWORD, _P, WORD, DWORD, _P, _P)
_close_event_source = _bind("DeregisterEventSource", BOOL, HANDLE)


@contextmanager
def _closing(handle: int, close: Callable[[int], object] = _close_service) -> Iterator[int]:
    try:
        yield handle
    finally:
        close(handle)


@contextmanager
def _allocated() -> Iterator[c_void_p]:
    """Yield a pointer that a call sets to memory from LocalAlloc, and free that afterwards."""
    pointer = c_void_p()
    try:
        yield pointer
    finally:
        _kernel32.LocalFree(pointer)


# Installing and controlling a service


def is_administrator() -> bool:
    """Return True if this process is elevated."""
    return bool(ctypes.WinDLL("shell32").IsUserAnAdmin())


@contextmanager
def _service(name: str) -> Iterator[int]:
    with (
        _closing(_open_manager(None, None, _SC_MANAGER_CONNECT_AND_CREATE)) as manager,
        _closing(_open_service(manager, name, _SERVICE_ALL_ACCESS)) as service,
    ):
        yield service


def register_service(name: str, display_name: str, command: str, account: str) -> None:
    """Create a service that starts at boot, or update the existing one."""
    dependencies = "Tcpip\0Afd\0"
    password = None  # must be NULL for a virtual account
    start = (_OWN_PROCESS, _AUTO_START, _ERROR_NORMAL)
    config = (*start, command, None, None, dependencies, account, password)
    try:
        with _closing(_open_manager(None, None, _SC_MANAGER_CONNECT_AND_CREATE)) as manager:
            created = _create_service(manager, name, display_name, _SERVICE_ALL_ACCESS, *config)
            _close_service(created)
    except OSError as error:
        if error.winerror != ERROR_SERVICE_EXISTS:
            raise
        with _service(name) as service:
            _change_config(service, *config, display_name)


def configure_service(
    name: str, description: str, restart_delays_s: Sequence[int], shutdown_s: float
) -> None:
    """Set the recovery actions, the shutdown timeout and the privileges of a service."""
    pairs = [value for delay_s in restart_delays_s for value in (_ACTION_RESTART, delay_s * 1000)]
    actions = (DWORD * len(pairs))(*pairs)
    # Without this list, the service would also get SeImpersonatePrivilege.
    privileges = ctypes.create_unicode_buffer("SeChangeNotifyPrivilege\0", 32)
    settings: dict[_Setting, Any] = {
        _Setting.DESCRIPTION: LPCWSTR(description),
        _Setting.FAILURE_ACTIONS: _FailureActions(
            _FAILURE_COUNT_RESET_S, None, None, len(restart_delays_s), actions
        ),
        _Setting.FAILURE_ACTIONS_FLAG: BOOL(True),  # a non-zero exit code is a failure, too
        _Setting.SID_INFO: DWORD(_SID_TYPE_UNRESTRICTED),
        _Setting.REQUIRED_PRIVILEGES: ctypes.cast(privileges, c_void_p),
        _Setting.PRESHUTDOWN_INFO: DWORD(round(shutdown_s * 1000)),
    }
    with _service(name) as service:
        for setting, value in settings.items():
            try:
                _change_setting(service, setting, byref(value))
            except OSError as error:
                if error.winerror != _ERROR_INVALID_LEVEL:  # Wine lacks some levels; Windows none
                    raise


def service_state(name: str) -> int:
    with _service(name) as service:
        _query_status(service, status := _Status())
    return int(status[1])


def request_stop(name: str) -> None:
    with _service(name) as service:
        _control_service(service, _CONTROL_STOP, _Status())


def delete_service(name: str) -> None:
    with _service(name) as service:
        _delete_service(service)


# Running as a service


class StatusHandle:
    """The running service's connection to the service control manager."""

    def __init__(self, name: str, on_stop: Callable[[], None]) -> None:
        """`on_stop` is called in the dispatcher's thread, for a stop or a system shutdown."""

        def handle(control: int, *_: object) -> int:
            if control in (_CONTROL_STOP, _CONTROL_SHUTDOWN, _CONTROL_PRESHUTDOWN):
                on_stop()
            elif control != _CONTROL_INTERROGATE:
                return _ERROR_CALL_NOT_IMPLEMENTED
            return 0

        self._handler = _Handler(handle)  # must outlive the registration
        self._handle = _register_handler(name, self._handler, None)

    def report(self, state: State, checkpoint: int, wait_hint_s: float, exit_status: int) -> None:
        controls = _ACCEPT_STOP_AND_SHUTDOWN if state is State.RUNNING else 0
        exit_codes = (_ERROR_SERVICE_SPECIFIC_ERROR if exit_status else 0, exit_status)
        progress = (checkpoint, round(wait_hint_s * 1000))
        _set_status(self._handle, _Status(_OWN_PROCESS, state, controls, *exit_codes, *progress))


def dispatch(name: str, main: Callable[[], None]) -> None:
    """Connect to the service control manager, which runs `main` in a new thread.

    Returns when the service has reported that it stopped.
    """
    table = (_TableEntry * 2)(_TableEntry(name, _ServiceMain(lambda *_: main())))
    _start_dispatcher(table)


def report_error_event(source: str, message: str) -> None:
    """Write an error to the Application log."""
    strings = (LPCWSTR * 1)(message[:_EVENT_LENGTH_MAX])
    with _closing(_open_event_source(None, source), _close_event_source) as log:
        _report_event(log, _EVENTLOG_ERROR, 0, _EVENT_ID, None, 1, 0, strings, None)


# File permissions


def current_user_sid() -> str:
    token, user = HANDLE(), (c_void_p * 32)()  # TOKEN_USER starts with a pointer to the SID
    _open_token(HANDLE(-1), _TOKEN_QUERY, byref(token))  # -1 is the current process
    with _closing(token.value or 0, _kernel32.CloseHandle), _allocated() as text:
        _query_token(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD()))
        _format_sid(user[0], byref(text))
        return ctypes.wstring_at(text)


def sddl_of(path: Path) -> str:
    """Return the owner and the DACL of a file or directory."""
    parts = _OWNER_INFORMATION | _DACL_INFORMATION
    with _allocated() as descriptor, _allocated() as text:
        _get_security(str(path), _SE_FILE_OBJECT, parts, None, None, None, None, byref(descriptor))
        _to_sddl(descriptor, 1, parts, byref(text), None)
        return ctypes.wstring_at(text)


def grant(path: Path, sid: str, rights: int) -> None:
    """Add an entry to the DACL. For a directory, Windows propagates it to the contents."""
    inheritance = _INHERIT_TO_FILES_AND_DIRECTORIES if path.is_dir() else 0
    target, old = (str(path), _SE_FILE_OBJECT, _DACL_INFORMATION, None, None), c_void_p()
    with _allocated() as descriptor, _allocated() as trustee, _allocated() as new:
        _get_security(*target, byref(old), None, byref(descriptor))
        if not old:  # no DACL means full access for everyone, which one entry would revoke
            return
        _parse_sid(sid, byref(trustee))
        entry = _ExplicitAccess(rights, _GRANT_ACCESS, inheritance, _Trustee(sid=trustee))
        _set_entries(1, byref(entry), old, byref(new))
        _set_security(*target, new, None)
