"""A share whose requests the test holds back, and a node whose commits release them."""

import asyncio
import os
import struct
import subprocess
import sys
import threading
import traceback
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from pyiscsi_target.client import CommandFailed
from tests.support.protocol.peer import PATIENCE_S
from tests.support.system.capabilities import FUSE

_CHECK_S = 0.1
_ATTENTIONS_MAX = 5


class Request(NamedTuple):
    id: int
    thread: int
    operation: str
    path: str

    def describe(self):
        """Return the request with the package's calls that wait for it."""
        idents = {thread.native_id: thread.ident for thread in threading.enumerate()}
        frame = sys._current_frames().get(idents.get(self.thread))
        stack = traceback.extract_stack(frame) if frame else []
        calls = [call for call in stack if "pyiscsi_target" in call.filename]
        return f"{self.operation} {self.path}\n{''.join(traceback.format_list(calls[-8:]))}"


class Share:
    """Responds to each request immediately, unless `holds` returns True for it."""

    def __init__(self, daemon, mounted):
        self.holds = lambda request: False
        self.on_held = lambda: None
        self.held = set()
        self._daemon = daemon
        self._mounted = mounted
        self._lock = threading.RLock()

    def listen(self):
        for line in self._daemon.stdout:
            unique, thread, operation, path = line.decode().rstrip("\n").split(" ", 3)
            request = Request(int(unique), int(thread), operation, path)
            with self._lock:
                self.held.add(request)
                if self.holds(request):
                    self.on_held()
                else:
                    self.respond([request])

    def waiting(self):
        with self._lock:
            return [*self.held]

    def respond(self, requests):
        with self._lock:
            for request in self.held.intersection(requests):
                self.held.remove(request)
                with suppress(BrokenPipeError):  # an abandoned thread has outlasted the daemon
                    os.write(self._daemon.stdin.fileno(), struct.pack("Q", request.id))

    def recover(self):
        """Respond to all requests, now and in the future."""
        with self._lock:
            self.holds, self.on_held = lambda request: False, lambda: None
            self.respond(self.waiting())

    def unmount(self):
        """Unmount the share lazily, unless that was done. Its open files and requests remain."""
        if self._mounted is not None:
            subprocess.run(["umount", "--lazy", "--no-canonicalize", self._mounted], check=True)
            self._mounted = None

    @contextmanager
    def hanging(self, holds=lambda request: True):
        """Hold back all requests, or those that `holds` selects, until the end of the block."""
        self.holds = holds
        try:
            yield
        finally:
            self.recover()


@contextmanager
def mounted_share(source, mounted):
    """Mount the directory `source` at `mounted`, and yield its `Share`."""
    FUSE.require()
    mounted.mkdir(exist_ok=True)
    command = [sys.executable, "-I", Path(__file__).with_name("passthrough.py"), source, mounted]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as daemon:
        assert daemon.stdout.readline() == b"mounted\n"
        share = Share(daemon, mounted)
        listener = threading.Thread(target=share.listen)
        listener.start()
        try:
            yield share
        finally:
            daemon.kill()
            listener.join()
            share.unmount()


async def commit(node):
    """Write with FUA to LUN 0, after any unit attentions."""
    for _ in range(_ATTENTIONS_MAX):
        with suppress(CommandFailed):
            return await node.write(0, 0, b"data" * 128, fua=True)
    return await node.write(0, 0, b"data" * 128, fua=True)


class Gate:
    """Responds to each request of a share only after the node has committed again.

    A request that keeps the node from committing therefore blocks. Only such a failure takes time:
    after `PATIENCE_S`, the requests are added to `blocked`, and the share recovers. A caller with a
    shorter deadline would escape that, so a request that `is_known_to_block` is added immediately.
    """

    def __init__(self, share, node, is_exempt, is_known_to_block):
        self.blocked = []
        self.requests = 0
        self._share, self._node, self._is_exempt = share, node, is_exempt
        self._is_known_to_block = is_known_to_block
        self._commits = 0
        self._has_requests = asyncio.Event()
        self._has_ended = threading.Event()

    @asynccontextmanager
    async def closed(self):
        loop = asyncio.get_running_loop()
        self._share.on_held = lambda: loop.call_soon_threadsafe(self._has_requests.set)
        self._share.holds = self._holds
        committing = asyncio.create_task(self._commit_and_respond())
        watcher = threading.Thread(target=self._watch)
        watcher.start()
        try:
            yield
        finally:
            self._share.recover()
            self._has_ended.set()
            self._has_requests.set()
            watcher.join()
            await committing

    def _holds(self, request):
        self.requests += 1
        if self._is_exempt(request):
            return False
        if self._is_known_to_block(request):
            self.blocked.append(request.describe())
            return False
        return True

    async def _commit_and_respond(self):
        while not self._has_ended.is_set():
            await self._has_requests.wait()
            self._has_requests.clear()
            requests = self._share.waiting()
            await commit(self._node)
            self._commits += 1
            self._share.respond(requests)

    def _watch(self):
        """Notice a lack of commits. This is a thread, because the event loop may be blocked."""
        commits, idle_s = 0, 0
        while not self._has_ended.wait(_CHECK_S):
            requests = self._share.waiting()
            # An exempt request may wait in the kernel, for one that was held before it.
            self._share.respond([*filter(self._is_exempt, requests)])
            idle_s = idle_s + _CHECK_S if requests and commits == self._commits else 0
            commits = self._commits
            if idle_s > PATIENCE_S:
                self.blocked += [request.describe() for request in requests]
                self._share.recover()
