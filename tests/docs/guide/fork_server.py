"""Runs the manual's commands in forks of one process, because imports take most of their time.

`python fork_server.py SOCKET` listens. `python -IS fork_server.py SOCKET pyiscsi-target ARGUMENTS`
has a command run with its own streams, directory and environment, and exits with its status.
"""

import gc
import importlib
import marshal
import os
import socket
import sys

STREAMS = (0, 1, 2)
MAX_REQUEST_BYTES = 1 << 17
FREQUENT_COMMANDS = ("allow", "backups", "check", "disk", "schedule", "status", "target")


def request(address, command):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(address)
        message = marshal.dumps((command, os.getcwd(), dict(os.environ)))
        socket.send_fds(connection, [message], STREAMS)
        return int(connection.recv(16))


def run_command(connection):
    """Become the requested command."""
    message, streams, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, len(STREAMS))
    for number, stream in zip(STREAMS, streams, strict=True):
        os.dup2(stream, number)
        os.close(stream)
    sys.argv, directory, environment = marshal.loads(message)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.exit(importlib.import_module("pyiscsi_target.cli").main())


def serve(address):
    """Run one command at a time."""
    for name in FREQUENT_COMMANDS:
        importlib.import_module(f"pyiscsi_target.cli.{name}")
    importlib.import_module("rich.table")
    gc.freeze()  # or each command would copy all pages when it exits
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        print("listening", flush=True)
        while True:
            connection, _ = listener.accept()
            with connection:
                pid = os.fork()
                if pid == 0:
                    run_command(connection)
                _, status = os.waitpid(pid, 0)
                connection.send(b"%d" % os.waitstatus_to_exitcode(status))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        serve(sys.argv[1])
    else:
        sys.exit(request(sys.argv[1], sys.argv[2:]))
