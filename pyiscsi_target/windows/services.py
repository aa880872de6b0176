"""ctypes bindings for the service control manager and the Event Log.

Every function raises OSError if Windows reports a failure.
"""

import ctypes
import sys
import winreg
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes import POINTER, byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPWSTR, WORD
from enum import IntEnum
from typing import Any

from .api import bind, closing
from .service_command import InstalledService as InstalledService
from .service_command import State as State

assert sys.platform == "win32"  # for mypy

ERROR_SERVICE_EXISTS = 1073
ERROR_NOT_STARTED_BY_SCM = 1063  # ERROR_FAILED_SERVICE_CONTROLLER_CONNECT
_ERROR_CALL_NOT_IMPLEMENTED, _ERROR_INVALID_LEVEL, _ERROR_SERVICE_SPECIFIC_ERROR = 120, 124, 1066
_ERROR_ALREADY_RUNNING, _ERROR_CANNOT_ACCEPT_CONTROL, _ERROR_NOT_ACTIVE = 1056, 1061, 1062
_ERROR_INVALID_CONTROL = 1052
_SC_MANAGER_CONNECT, _SC_MANAGER_CREATE = 0x1, 0x2
_SERVICE_QUERY_STATUS, _SERVICE_ALL_ACCESS = 0x4, 0xF01FF
_OWN_PROCESS, _AUTO_START, _DISABLED, _ERROR_NORMAL, _NO_CHANGE = 0x10, 2, 4, 1, 0xFFFFFFFF
_CONTROL_STOP, _CONTROL_INTERROGATE, _CONTROL_SHUTDOWN, _CONTROL_PRESHUTDOWN = 1, 4, 5, 0xF
_ACCEPT_STOP_AND_SHUTDOWN = 0x1 | 0x4 | 0x100  # STOP, SHUTDOWN, PRESHUTDOWN
_ACTION_RESTART, _SID_TYPE_UNRESTRICTED = 1, 1
_FAILURE_COUNT_RESET_S = 3600
_EVENTLOG_ERROR, _EVENT_ID, _EVENT_LENGTH_MAX = 1, 1, 30_000
_SERVICES = r"SYSTEM\CurrentControlSet\Services"
_EVENT_SOURCES = rf"{_SERVICES}\EventLog\Application"
# EventCreate.exe has a message table that makes Event Viewer show an event's text unchanged.
_MESSAGE_FILE = r"%SystemRoot%\System32\EventCreate.exe"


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


_P, _S = c_void_p, LPCWSTR
# The arguments that CreateService and ChangeServiceConfig share, from service type to password.
_CONFIG = (DWORD, DWORD, DWORD, _S, _S, _P, _S, _S, _S)
_open_manager = bind("OpenSCManagerW", HANDLE, _S, _S, DWORD)
_create_service = bind("CreateServiceW", HANDLE, HANDLE, _S, _S, DWORD, *_CONFIG)
_open_service = bind("OpenServiceW", HANDLE, HANDLE, _S, DWORD)
_change_config = bind("ChangeServiceConfigW", BOOL, HANDLE, *_CONFIG, _S)
_change_setting = bind("ChangeServiceConfig2W", BOOL, HANDLE, DWORD, _P)
_query_status = bind("QueryServiceStatusEx", BOOL, HANDLE, DWORD, _P, DWORD, _P)
_start_service = bind("StartServiceW", BOOL, HANDLE, DWORD, _P)
_control_service = bind("ControlService", BOOL, HANDLE, DWORD, _P)
_delete_service = bind("DeleteService", BOOL, HANDLE)
_close_service = bind("CloseServiceHandle", BOOL, HANDLE)
_start_dispatcher = bind("StartServiceCtrlDispatcherW", BOOL, _P)
_register_handler = bind("RegisterServiceCtrlHandlerExW", HANDLE, _S, _Handler, _P)
_set_status = bind("SetServiceStatus", BOOL, HANDLE, _P)
_open_event_source = bind("RegisterEventSourceW", HANDLE, _S, _S)
_report_event = bind("ReportEventW", BOOL, HANDLE, WORD, WORD, DWORD, _P, WORD, DWORD, _P, _P)
_close_event_source = bind("DeregisterEventSource", BOOL, HANDLE)


# Installing and controlling a service


@contextmanager
def _manager(access: int = _SC_MANAGER_CONNECT) -> Iterator[int]:
    with closing(_open_manager(None, None, access), _close_service) as manager:
        yield manager


@contextmanager
def _service(name: str, access: int = _SERVICE_ALL_ACCESS) -> Iterator[int]:
    with (
        _manager() as manager,
        closing(_open_service(manager, name, access), _close_service) as service,
    ):
        yield service


def _setting(name: str, value: str) -> object:
    """Return a value of the service's registry key, or None if the key or the value is missing."""
    try:
        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, rf"{_SERVICES}\{name}") as key:
            return winreg.QueryValueEx(key, value)[0]
    except FileNotFoundError:
        return None


def service_command(name: str) -> str | None:
    """Return the command line of any service, or None if there is no such service."""
    command = _setting(name, "ImagePath")
    # A deleted service's registry key remains while a program has the service open.
    is_deleted = _setting(name, "DeleteFlag")
    return None if command is None or is_deleted else str(command)


def installed_services() -> list[InstalledService]:
    """Return the services that run this program. Needs no elevation, and never raises."""
    found = []
    with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, _SERVICES) as key:
        for index in range(winreg.QueryInfoKey(key)[0]):
            with suppress(OSError):  # ordinary users cannot read the keys of some services
                name = winreg.EnumKey(key, index)
                if service := InstalledService.parse(name, service_command(name) or ""):
                    found.append(service)
    return found


def is_disabled(name: str) -> bool:
    return _setting(name, "Start") == _DISABLED


def starts_at_boot(name: str) -> bool:
    """Return whether a service starts at boot. False if it is missing or cannot be read."""
    with suppress(OSError):
        return _setting(name, "Start") == _AUTO_START and service_command(name) is not None
    return False


def register_service(name: str, display_name: str, command: str, account: str) -> None:
    """Create a service that starts at boot, or update the existing one."""
    dependencies = "Tcpip\0Afd\0"
    password = None  # must be NULL for a virtual account
    start = (_OWN_PROCESS, _AUTO_START, _ERROR_NORMAL)
    config = (*start, command, None, None, dependencies, account, password)
    try:
        with _manager(_SC_MANAGER_CONNECT | _SC_MANAGER_CREATE) as manager:
            created = _create_service(manager, name, display_name, _SERVICE_ALL_ACCESS, *config)
            _close_service(created)
    except OSError as error:
        if error.winerror != ERROR_SERVICE_EXISTS:
            raise
        with _service(name) as service:
            _change_config(service, *config, display_name)


def set_command(name: str, command: str) -> None:
    """Change the command line of a service, and none of its other settings."""
    with _service(name) as service:
        _change_config(service, *[_NO_CHANGE] * 3, command, *[None] * 6)


def configure_service(
    name: str, description: str, restart_delays_s: Sequence[int], shutdown_s: float
) -> None:
    """Set the recovery actions, shutdown timeout, privileges and event source of a service."""
    with winreg.CreateKey(winreg.HKEY_LOCAL_MACHINE, rf"{_EVENT_SOURCES}\{name}") as key:
        winreg.SetValueEx(key, "EventMessageFile", 0, winreg.REG_EXPAND_SZ, _MESSAGE_FILE)
        winreg.SetValueEx(key, "TypesSupported", 0, winreg.REG_DWORD, 7)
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
                # Wine lacks some information levels, whereas Windows has all of them.
                if error.winerror != _ERROR_INVALID_LEVEL:
                    raise


def _process_status(name: str) -> Sequence[int]:
    status = (DWORD * 9)()  # SERVICE_STATUS_PROCESS: `_Status`, the process ID and flags
    with _service(name, _SERVICE_QUERY_STATUS) as service:
        _query_status(service, 0, status, ctypes.sizeof(status), byref(DWORD()))
    return [*status]


def service_state(name: str) -> int:
    """Return a `State`, or the number of another state. Needs no elevation."""
    return _process_status(name)[1]


def process_id(name: str) -> int:
    """Return the ID of the service's process, or 0 if it has none."""
    return _process_status(name)[7]


def request_start(name: str) -> None:
    """Start the service unless it is running. Returns once its process has connected."""
    with _service(name) as service:
        try:
            _start_service(service, 0, None)
        except OSError as error:
            if error.winerror != _ERROR_ALREADY_RUNNING:
                raise


def request_stop(name: str) -> None:
    """Ask the service to stop. Does nothing if it is starting, stopping or stopped."""
    ignored = (_ERROR_INVALID_CONTROL, _ERROR_CANNOT_ACCEPT_CONTROL, _ERROR_NOT_ACTIVE)
    with _service(name) as service:
        try:
            _control_service(service, _CONTROL_STOP, _Status())
        except OSError as error:
            if error.winerror not in ignored:
                raise


def delete_service(name: str) -> None:
    """Delete the service and its event source."""
    with suppress(FileNotFoundError):
        winreg.DeleteKey(winreg.HKEY_LOCAL_MACHINE, rf"{_EVENT_SOURCES}\{name}")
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

        self._handler = _Handler(handle)  # keep a reference, because Windows calls it later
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
    with closing(_open_event_source(None, source), _close_event_source) as log:
        _report_event(log, _EVENTLOG_ERROR, 0, _EVENT_ID, None, 1, 0, strings, None)
