"""The part of the kernel's FUSE protocol that krbd.py needs. Nothing is cached."""

import ctypes
import errno
import os
import stat
import struct
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

LOOKUP, FORGET, GETATTR, SETATTR, OPEN, READ, WRITE, STATFS, RELEASE = 1, 2, 3, 4, 14, 15, 16, 17, 18
FSYNC, INIT, OPENDIR, READDIR, RELEASEDIR, INTERRUPT, BATCH_FORGET, FALLOCATE = 20, 26, 27, 28, 29, 36, 42, 43
ASYNC_READ, BIG_WRITES, ASYNC_DIO, PARALLEL_DIROPS, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 18, 1 << 22
DIRECT_IO = 1
WRITE_MAX = 1 << 20


def error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class Node:
    """A file, or a folder if it has children."""

    children: dict[str, "Node"] | None = None
    size = 0
    opened = 0

    def read(self, handle: int, offset: int, length: int) -> bytes:
        raise error(errno.EACCES)

    def write(self, handle: int, offset: int, data: bytes) -> int:
        raise error(errno.EACCES)

    def zero(self, offset: int, length: int) -> None:
        raise error(errno.EOPNOTSUPP)


class Folder(Node):
    def __init__(self, children: dict[str, Node]):
        self.children = children


def mount(kind: str, path: str, options: str) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"krbd", path.encode(), kind.encode(), ctypes.c_ulong(0), options.encode()) != 0:
        raise OSError(ctypes.get_errno(), f"cannot mount {kind} at {path}")


class Server:
    def __init__(self, path: str, root: Node):
        self.device = os.open("/dev/fuse", os.O_RDWR)
        self.nodes = {1: root}
        mount("fuse", path, f"fd={self.device},rootmode=40000,user_id=0,group_id=0,allow_other")

    def serve(self, ready: Callable[[], None]) -> None:
        waiting = ThreadPoolExecutor(128)
        while True:
            try:
                request = os.read(self.device, WRITE_MAX + 4096)
            except FileNotFoundError:  # the request was interrupted
                continue
            _, operation, unique, node = struct.unpack_from("IIQQ", request)
            if operation in (READ, WRITE, FALLOCATE):  # these wait for Ceph
                waiting.submit(self.reply, operation, unique, node, request[40:])
            elif operation not in (FORGET, BATCH_FORGET, INTERRUPT):
                self.reply(operation, unique, node, request[40:])
            if operation == INIT:
                ready()

    def reply(self, operation: int, unique: int, node: int, body: bytes) -> None:
        code, answer = 0, b""
        try:
            answer = self.answer(operation, unique, self.nodes[node or 1], body)
        except OSError as failure:
            code = failure.errno or errno.EIO
        except Exception:
            traceback.print_exc()
            code = errno.EIO
        try:
            os.writev(self.device, [struct.pack("IiQ", 16 + len(answer), -code, unique), answer])
        except FileNotFoundError:
            pass

    def answer(self, operation: int, unique: int, node: Node, body: bytes) -> bytes:
        if operation == INIT:
            flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | PARALLEL_DIROPS | MAX_PAGES
            return struct.pack("IIIIHHIIH34x", 7, 31, 0, flags, 64, 48, WRITE_MAX, 1, WRITE_MAX // 4096)
        if operation == LOOKUP:
            child = (node.children or {}).get(body.rstrip(b"\0").decode())
            if child is None:
                raise error(errno.ENOENT)
            self.nodes[id(child)] = child
            return struct.pack("Q32x", id(child)) + attributes(child)
        if operation in (GETATTR, SETATTR):  # as on a device, truncation has no effect
            return bytes(16) + attributes(node)
        if operation in (OPEN, OPENDIR):
            node.opened += 1
            return struct.pack("QI4x", unique, DIRECT_IO if operation == OPEN else 0)
        if operation in (RELEASE, RELEASEDIR):
            node.opened -= 1
            return b""
        if operation == READ:
            return node.read(*struct.unpack_from("QQI", body))
        if operation == WRITE:
            handle, offset = struct.unpack_from("QQ", body)
            return struct.pack("I4x", node.write(handle, offset, body[40:]))
        if operation == FALLOCATE:
            _, offset, length, mode = struct.unpack_from("QQQI", body)
            if mode & 0x12 == 0:  # neither PUNCH_HOLE nor ZERO_RANGE
                raise error(errno.EOPNOTSUPP)
            node.zero(offset, length)
            return b""
        if operation == READDIR:
            return entries(node, struct.unpack_from("QQ", body)[1])
        if operation == STATFS:
            return struct.pack("40xIII28x", 4096, 255, 4096)
        if operation == FSYNC:  # a write returns when Ceph has stored it
            return b""
        raise error(errno.ENOSYS)


def attributes(node: Node) -> bytes:
    mode = stat.S_IFREG | 0o660 if node.children is None else stat.S_IFDIR | 0o755
    return struct.pack("QQQ36xII12xI4x", id(node), node.size, node.size // 512, mode, 1, 4096)


def entries(folder: Node, first: int) -> bytes:
    listed = b""
    for number, (name, child) in list(enumerate((folder.children or {}).items()))[first:first + 50]:
        listed += struct.pack("QQI4x", id(child), number + 1, len(name))
        listed += name.encode() + bytes(-len(name) % 8)
    return listed
