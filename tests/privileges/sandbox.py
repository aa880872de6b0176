"""A machine with the Debian package's user, unit and directories, but without systemd. Needs root.

A test with `@in_sandbox` runs in new mount, network and PID namespaces. All that it can change in
/etc, /var/lib, /srv, /mnt, /home and /tmp is stored in its temporary directory. A checkout or a
Python installation in the last four stays visible, but read-only. The test forks for each command,
which is much faster than starting Python.
"""

import functools
import gc
import importlib
import inspect
import json
import os
import shlex
import signal
import stat
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pyiscsi_target
from pyiscsi_target import cli
from pyiscsi_target.cli.systemd import packaged_unit
from pyiscsi_target.config.editing.create import create_empty_config
from pyiscsi_target.linux.debian_service import CONFIG, NAME, STATE_DIR, UNIT
from scripts.deletion import delete_tree
from tests.support.system.capabilities import NAMESPACES, SETUID
from tests.support.system.process import tool

SERVICE = 470
HOME = CONFIG.parent
PRIVATE = Path("/mnt/private")  # like /root, and the working directory of the commands
DRIVES = (HOME, Path("/srv"), Path("/mnt"))
CHECKOUT = Path(__file__).parents[2]
_TIMEOUT_S = 120
_IMPORTED_ON_DEMAND = ("pyiscsi_target.cli.as_root.decision", "rich.progress", "rich.table")


def in_sandbox(test):
    """Make a test run in a sandbox, which is its first argument. The others must be JSON values."""

    @functools.wraps(test)
    def run(tmp_path, **arguments):
        SETUID.require()
        NAMESPACES.require()
        unshare = [tool("unshare"), "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
        call = [tmp_path, Path(inspect.getfile(test)).stem, test.__name__, json.dumps(arguments)]
        command = [*unshare, sys.executable, "-m", __spec__.name, *call]
        done = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True)
        print(done.stdout)
        assert done.returncode == 0, done.stderr

    _, *parameters = inspect.signature(test).parameters.values()
    directory = inspect.Parameter("tmp_path", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    run.__signature__ = inspect.Signature([directory, *parameters])
    return run


@dataclass(frozen=True)
class Result:
    status: int
    output: str


def fork(function, *, streams, directory=PRIVATE):
    """Run a function like a program, with three descriptors as its streams. Returns its PID."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    status = 1
    try:
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
        os.chdir(directory)
        function()
        status = 0
    except SystemExit as end:
        status = end.code or 0
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            sys.stdout.flush()
        finally:
            os._exit(status)


def command(line, **variables):
    """Return a function for `fork` that runs a command line."""

    def run():
        os.environ.update(variables)
        sys.argv = [NAME, *shlex.split(line)]
        cli.main(prog_name=NAME)

    return run


def exit_status(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def has_exited(pid):
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def wait_until(condition):
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def become_service():
    os.setgroups([])
    os.setgid(SERVICE)
    os.setuid(SERVICE)


class Drives:
    """Covers `DRIVES`, /home and /tmp with empty directories, which are stored in `directory`.

    `programs` are the directories that Python needs. Those that would be hidden are mounted
    read-only at their old paths, and are neither saved nor restored.
    """

    def __init__(self, directory, programs):
        self._directory = directory
        self._programs = programs
        for drive in (*DRIVES, Path("/home"), Path("/tmp")):
            self._replace(drive)
        Path("/tmp").chmod(0o1777)

    def _replace(self, drive):
        hidden = sorted(program for program in self._programs if program.is_relative_to(drive))
        descriptors = {program: os.open(program, os.O_PATH) for program in hidden}
        self.stored(drive).mkdir(parents=True)
        _mount("--bind", self.stored(drive), drive)
        for program, descriptor in descriptors.items():
            program.mkdir(parents=True, exist_ok=True)
            _mount("--bind", "--read-only", f"/proc/{os.getpid()}/fd/{descriptor}", program)
            os.close(descriptor)
            assert os.statvfs(program).f_flag & os.ST_RDONLY

    def stored(self, path):
        """Return a file's name on the one mount that has all drives, as a hard link needs it.

        The programs are empty directories there.
        """
        return self._directory / f"drives{path}"

    def _saved(self, drive):
        return self._directory / f"saved{drive}"

    def save(self):
        for drive in DRIVES:
            self._saved(drive).mkdir(parents=True)
            subprocess.run(["cp", "-aT", self.stored(drive), self._saved(drive)], check=True)

    def restore(self):
        for drive in DRIVES:
            self._delete_all_but_programs(drive)
            subprocess.run(["cp", "-aT", self._saved(drive), self.stored(drive)], check=True)

    def _delete_all_but_programs(self, directory):
        if directory in self._programs:
            return
        for entry in directory.iterdir():
            if any(program.is_relative_to(entry) for program in self._programs):
                self._delete_all_but_programs(entry)
            else:
                delete_tree(entry)


class Sandbox:
    def __init__(self, directory):
        self.store = os.open(directory, os.O_PATH)
        directory = Path(f"/proc/{os.getpid()}/fd/{self.store}")  # /tmp will be hidden
        self._directory = directory
        _mount("-t", "tmpfs", "none", self._make("layers"))  # not every file system supports them
        needed = (sys.prefix, sys.base_prefix, CHECKOUT, Path(pyiscsi_target.__file__).parent)
        programs = {Path(path).resolve() for path in needed}
        closed = {
            parent
            for path in programs
            for parent in (path, *path.parents)
            if not parent.stat().st_mode & stat.S_IXOTH
        }
        for layer in sorted({Path("/etc"), Path("/usr/lib"), Path("/var/lib"), *closed}):
            self._add_layer(layer)
        HOME.mkdir(exist_ok=True)
        self.drives = Drives(directory, programs)
        os.chdir(CHECKOUT)  # the old working directory is on the writable mount
        os.environ.pop("TMPDIR", None)
        subprocess.run([tool("ip"), "link", "set", "lo", "up"], check=True)
        self._install()

    def _make(self, name):
        (self._directory / name).mkdir(parents=True)
        return self._directory / name

    def _add_layer(self, path):
        """Make a directory writable, and let every user enter it."""
        upper, work = (self._make(f"layers/{name}{path}/top") for name in ("upper", "work"))
        options = f"lowerdir={path},upperdir={upper},workdir={work}"
        _mount("-t", "overlay", "none", "-o", options, path)

    def _install(self):
        for file, fields in (("passwd", f"{SERVICE}::{HOME}:/usr/sbin/nologin"), ("group", "")):
            lines = Path("/etc", file).read_text().splitlines()
            others = [line for line in lines if not line.startswith(f"{NAME}:")]
            Path("/etc", file).write_text("\n".join([f"{NAME}:x:{SERVICE}:{fields}", *others, ""]))
        Path("/etc/systemd/system").mkdir(parents=True, exist_ok=True)
        _mount("-t", "tmpfs", "-o", "mode=755", "none", "/etc/systemd/system")
        UNIT.parent.mkdir(parents=True, exist_ok=True)
        UNIT.write_text(packaged_unit())
        PRIVATE.mkdir(0o700)
        create_empty_config(CONFIG, portals=["127.0.0.1:3260"], web="off")
        for path in (HOME, CONFIG):
            os.chown(path, SERVICE, SERVICE)
        HOME.chmod(0o751)

    # Commands

    def run(self, line, *, status=0, stdin="", until=None, directory=PRIVATE, **variables):
        """Run a command as root. If its output contains `until`, interrupt it with Ctrl-C."""
        with self._running(command(line, **variables), stdin, directory) as (pid, output):
            wait_until(lambda: has_exited(pid) or (until is not None and until in output()))
            if not has_exited(pid):
                os.kill(pid, signal.SIGINT)
            result = Result(exit_status(pid), output())
        assert status in (None, result.status), f"{line}: {result}"
        return result

    @contextmanager
    def _running(self, function, stdin, directory):
        in_memory = functools.partial(tempfile.TemporaryFile, "w+", dir="/dev/shm")
        with in_memory() as source, in_memory() as sink:
            source.write(stdin)
            source.seek(0)
            streams = (source.fileno(), sink.fileno(), sink.fileno())
            pid = fork(function, streams=streams, directory=directory)
            yield pid, lambda: os.pread(sink.fileno(), 1 << 20, 0).decode()

    @contextmanager
    def service(self):
        """Run the server as its unit does, and kill it afterwards."""
        ready = Path("/tmp/ready")
        ready.unlink(missing_ok=True)

        def serve():
            os.setsid()
            become_service()
            command(f"serve {CONFIG} --ready-file {ready}")()

        with self._running(serve, "", "/") as (pid, output):
            wait_until(lambda: ready.exists() or has_exited(pid))
            assert ready.exists(), output()
            assert STATE_DIR.is_dir()
            try:
                yield
            finally:
                os.killpg(pid, signal.SIGKILL)
                exit_status(pid)


def _mount(*arguments):
    subprocess.run([tool("mount"), "--no-canonicalize", "--no-mtab", *arguments], check=True)


def _main(directory, module, name, arguments):
    if os.getpid() != 1:
        sys.exit("This must run in its own namespaces.")
    test = getattr(importlib.import_module(f"{__package__}.{module}"), name).__wrapped__
    for word in cli.main.commands:
        getattr(cli.load(word), "commands", None)
    for module in _IMPORTED_ON_DEMAND:
        importlib.import_module(module)
    gc.freeze()  # or each fork would copy all objects
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    os.umask(0o022)
    test(Sandbox(directory), **json.loads(arguments))


if __name__ == "__main__":
    _main(*sys.argv[1:])
