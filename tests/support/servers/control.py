"""A control server with handlers that a test supplies."""

from pyiscsi_target.admin.control.dispatcher import Dispatcher
from pyiscsi_target.admin.control.server import ControlServer
from pyiscsi_target.disks.operation_locks import OperationLocks


def control_server(directory, handlers):
    """Return a server that has not been started. The keys of `handlers` are real request names."""
    return ControlServer(directory, Dispatcher(handlers, OperationLocks()))
