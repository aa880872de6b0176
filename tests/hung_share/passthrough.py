"""A FUSE daemon that passes a directory tree through, but responds only when it is told to.

For each request, it prints a line with the request's ID, the caller's thread, the operation and the
path. It carries the request out when it reads that ID. The kernel caches only the existing names,
so every call makes a request.
"""

import ctypes
import errno
import os
import select
import struct
import sys

OPERATIONS = {
    1: "lookup", 3: "getattr", 4: "setattr", 8: "mknod", 9: "mkdir", 10: "unlink",
    11: "rmdir", 12: "rename", 13: "link", 14: "open", 15: "read", 16: "write", 17: "statfs",
    18: "release", 20: "fsync", 26: "init", 27: "opendir", 28: "readdir",
    29: "releasedir", 30: "fsyncdir", 34: "access", 46: "lseek",
}  # fmt: skip
_WITHOUT_REPLY = {2, 36, 42}  # forget, interrupt, batch forget
_NOT_AWAITED = {"init", "release", "releasedir"}  # no thread waits for these
_BIG_WRITES, _PARALLEL_DIROPS, _DIRECT_IO = 1 << 5, 1 << 18, 1
_MODE, _SIZE, _MTIME, _MTIME_NOW = 1, 1 << 3, 1 << 5, 1 << 8
_MAX_WRITE = 128 * 1024
_NAME_VALID_S = 3600
_GIVE_UP_S = 100  # a caller that holds the GIL blocks the test, and could not even be killed


def _names(body):
    return [os.fsdecode(name) for name in body.split(b"\0")]


class Tree:
    """The request handlers. A node's path leads through a descriptor, so it follows renames."""

    def __init__(self, source):
        self.nodes = {1: os.open(source, os.O_PATH)}
        self._listings = {}

    def path(self, node):
        return f"/proc/self/fd/{self.nodes[node]}"

    def _attributes(self, path):
        found = os.stat(path)
        seconds, nanoseconds = divmod(found.st_mtime_ns, 10**9)
        numbers = found.st_ino, found.st_size, found.st_blocks, *[seconds] * 3, *[nanoseconds] * 3
        return struct.pack("6Q5I20x", *numbers, found.st_mode, found.st_nlink)

    def _entry(self, path):
        node = os.lstat(path).st_ino
        # The descriptor keeps the number from being reused. An earlier one may have a deleted name.
        earlier = self.nodes.get(node)
        self.nodes[node] = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        if earlier is not None:
            os.close(earlier)
        return struct.pack("Q8xQ16x", node, _NAME_VALID_S) + self._attributes(self.path(node))

    def init(self, path, body):
        return struct.pack("4I4xI40x", 7, 31, 0, _BIG_WRITES | _PARALLEL_DIROPS, _MAX_WRITE)

    def lookup(self, path, body):
        return self._entry(f"{path}/{_names(body)[0]}")

    def getattr(self, path, body):
        return bytes(16) + self._attributes(path)

    def setattr(self, path, body):
        valid, size, seconds, nanoseconds, mode = struct.unpack_from("I12xQ16xQ12xI4xI", body)
        if valid & _MODE:
            os.chmod(path, mode)
        if valid & _SIZE:
            os.truncate(path, size)
        if valid & _MTIME and not valid & _MTIME_NOW:
            os.utime(path, ns=(seconds * 10**9 + nanoseconds,) * 2)
        return self.getattr(path, body)

    def mknod(self, path, body):
        os.mknod(f"{path}/{_names(body[16:])[0]}", *struct.unpack_from("I", body))
        return self.lookup(path, body[16:])

    def mkdir(self, path, body):
        os.mkdir(f"{path}/{_names(body[8:])[0]}", *struct.unpack_from("I", body))
        return self.lookup(path, body[8:])

    def unlink(self, path, body):
        os.unlink(f"{path}/{_names(body)[0]}")

    def rmdir(self, path, body):
        os.rmdir(f"{path}/{_names(body)[0]}")

    def rename(self, path, body):
        old, new, _ = _names(body[8:])
        os.rename(f"{path}/{old}", f"{self.path(*struct.unpack_from('Q', body))}/{new}")

    def link(self, path, body):
        original = self.path(*struct.unpack_from("Q", body))
        os.link(original, f"{path}/{_names(body[8:])[0]}", follow_symlinks=True)
        return self.lookup(path, body[8:])

    def open(self, path, body):
        return struct.pack("QI4x", os.open(path, os.O_RDWR), _DIRECT_IO)

    def read(self, path, body):
        fd, offset, length = struct.unpack_from("QQI", body)
        return os.pread(fd, length, offset)

    def write(self, path, body):
        fd, offset = struct.unpack_from("QQ", body)
        return struct.pack("I4x", os.pwrite(fd, body[40:], offset))

    def lseek(self, path, body):
        return struct.pack("Q", os.lseek(*struct.unpack_from("QQI", body)))

    def release(self, path, body):
        os.close(*struct.unpack_from("Q", body))

    def opendir(self, path, body):
        fd = os.open(path, os.O_RDONLY)
        self._listings[fd] = os.listdir(path)
        return struct.pack("Q8x", fd)

    def readdir(self, path, body):
        fd, offset = struct.unpack_from("QQ", body)
        reply = b""
        for number, name in enumerate(map(os.fsencode, self._listings[fd][offset:][:10]), offset):
            reply += struct.pack("QQI4x", 1, number + 1, len(name)) + name + bytes(-len(name) % 8)
        return reply

    releasedir = release

    def statfs(self, path, body):
        return struct.pack("5Q3I28x", *[1 << 24] * 5, 4096, 255, 4096)

    # There is no `flush`, so closing a file makes no request, as on NFS if the file is clean.
    def fsync(self, path, body):
        pass

    fsyncdir = access = fsync


def serve(source, mounted):
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
    if ctypes.CDLL(None).mount(b"test", os.fsencode(mounted), b"fuse", 0, options):
        return
    print("mounted", flush=True)
    tree, held = Tree(source), {}

    def respond(unique, operation, node, body):
        error, reply = errno.ENOSYS, b""
        if operation is not None:
            try:
                error, reply = 0, getattr(tree, operation)(node and tree.path(node), body) or b""
            except OSError as failure:
                error = failure.errno
        os.write(device, struct.pack("IiQ", 16 + len(reply), -error, unique) + reply)

    while ready := select.select([device, 0], [], [], _GIVE_UP_S if held else None)[0]:
        if 0 in ready:
            if not (ids := os.read(0, 4096)):
                return
            for (unique,) in struct.iter_unpack("Q", ids):
                respond(unique, *held.pop(unique))
            continue
        try:
            request = os.read(device, 2 * _MAX_WRITE)
        except OSError:  # the share has been unmounted
            return
        opcode, unique, node, thread = struct.unpack_from("4xIQQ8xI", request)
        operation, body = OPERATIONS.get(opcode), request[40:]
        if opcode in _WITHOUT_REPLY:
            continue
        if operation is None or operation in _NOT_AWAITED:
            respond(unique, operation, node, body)
            continue
        held[unique] = operation, node, body
        path = os.path.relpath(os.readlink(tree.path(node)), source)
        if operation == "lookup":
            path = os.path.normpath(f"{path}/{_names(body)[0]}")
        print(unique, thread, operation, path, flush=True)


if __name__ == "__main__":
    serve(*sys.argv[1:])
