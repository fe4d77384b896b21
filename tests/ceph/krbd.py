"""A stand-in for the kernel's RBD client, for machines that lack it. It needs root, FUSE and python3-rbd.

It serves /sys/bus/rbd in the current mount namespace. A mapped image is the file /sys/bus/rbd/rbdN. Each has
a real librbd client with its own address, which Ceph can blocklist. bin/rbd sends the commands.
"""

import argparse
import errno
import importlib
import itertools
import json
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from fuse import Folder, Node, Server, error, mount

# These modules have no type hints.
rados, rbd = importlib.import_module("rados"), importlib.import_module("rbd")
BUS = "/sys/bus/rbd"


@contextmanager
def as_io_error() -> Iterator[None]:
    try:
        yield
    except rbd.Error:
        raise error(errno.EIO)


class Device(Node):
    def __init__(self, settings: str, options: argparse.Namespace, others: list[str]):
        self.pool, _, rest = options.target.partition("/")
        self.name, _, self.snapshot = rest.partition("@")
        self.read_only = options.read_only or self.snapshot != ""
        self.client = rados.Rados(rados_id=options.id, clustername=options.cluster,
                                  conffile=options.conf or settings or f"/etc/ceph/{options.cluster}.conf")
        try:
            self.client.conf_set("client_mount_timeout", "60")
            for name, value in re.findall(r"--([\w-]+)[= ](\d+)", " ".join(others)):
                self.client.conf_set(name.replace("-", "_"), value)
            # The kernel has no cache, and its requests wait without limit.
            for name in ("rbd_cache", "rados_osd_op_timeout", "rados_mon_op_timeout"):
                self.client.conf_set(name, "0")
            self.client.connect()
            self.context = self.client.open_ioctx(self.pool)
            self.image = rbd.Image(self.context, self.name, self.snapshot or None, self.read_only)
        except (rados.Error, rbd.Error):
            self.client.shutdown()
            raise
        self.address = re.findall(r"[\d.]+:\d+/\d+", self.client.get_addrs())[0]
        self.refresh()

    def refresh(self) -> None:
        """The kernel also notices growth by itself, but maybe late. Here only a refresh shows it."""
        with as_io_error():
            self.size = self.image.size()

    def read(self, handle: int, offset: int, length: int) -> bytes:
        length = min(length, self.size - offset)
        with as_io_error():
            return bytes(self.image.read(offset, length)) if length > 0 else b""

    def write(self, handle: int, offset: int, data: bytes) -> int:
        length = self.writable(offset, len(data))
        with as_io_error():
            self.image.write(data[:length], offset)
        return length

    def zero(self, offset: int, length: int) -> None:
        with as_io_error():
            self.image.write_zeroes(offset, self.writable(offset, length))

    def writable(self, offset: int, length: int) -> int:
        if self.read_only:
            raise error(errno.EPERM)
        if offset >= self.size:
            raise error(errno.ENOSPC)
        return min(length, self.size - offset)

    def close(self) -> None:
        try:
            self.image.close()
        except rbd.Error:
            pass  # a blocklisted client cannot end its watch
        self.context.close()
        self.client.shutdown()


class Address(Node):
    def __init__(self, device: Device):
        self.text = f"{device.address}\n".encode()

    def read(self, handle: int, offset: int, length: int) -> bytes:
        return self.text[offset:offset + length]


class Refresh(Node):
    def __init__(self, device: Device):
        self.device = device

    def write(self, handle: int, offset: int, data: bytes) -> int:
        self.device.refresh()
        return len(data)


class Age(Node):
    """After a write of 1, the kernel is too old for the type of the key. 0 takes that back."""

    is_old = False

    def write(self, handle: int, offset: int, data: bytes) -> int:
        self.is_old = data.startswith(b"1")
        return len(data)


class Control(Node):
    """A write has CEPH_CONF and the arguments of `rbd`, separated by tabs. Reads return the result."""

    def __init__(self) -> None:
        self.details: dict[str, Node] = {}
        self.age = Age()
        self.files: dict[str, Node] = {"control": self, "old": self.age, "devices": Folder(self.details)}
        self.devices: dict[int, Device] = {}
        self.replies: dict[int, bytes] = {}
        self.lock = threading.Lock()

    def write(self, handle: int, offset: int, data: bytes) -> int:
        settings, *words = data.decode().split("\t")
        parser = argparse.ArgumentParser(allow_abbrev=False, exit_on_error=False)
        parser.add_argument("--cluster", default="ceph")
        parser.add_argument("--id", default="admin")
        parser.add_argument("--conf", "-c")
        parser.add_argument("--read-only", action="store_true")
        at = words.index("device")
        options, others = parser.parse_known_args(words[:at] + words[at + 3:])
        action, options.target = (words + [""])[at + 1:at + 3]
        try:
            if action == "map" and self.age.is_old:
                reply = (f"12\nrbd: failed to add secret 'client.{options.id}' to kernel\n"
                         "rbd: map failed: (524) Unknown error 524\n")
            elif action == "map":
                reply = f"0\n{self.add(Device(settings, options, others))}\n"
            elif action == "unmap":
                self.remove(int(re.findall(r"\d+$", options.target)[0]))
                reply = "0\n"
            else:
                reply = f"0\n{self.listing()}\n"
        except (OSError, rados.Error, rbd.Error) as failure:
            code = abs(getattr(failure, "errno", None) or errno.EIO)
            reply = f"{code}\nrbd: sysfs write failed\nrbd: {action} failed: ({code}) {os.strerror(code)}\n"
        self.replies[handle] = reply.encode()
        return len(data)

    def read(self, handle: int, offset: int, length: int) -> bytes:
        reply = self.replies.get(handle, b"")
        self.replies[handle] = reply[length:]
        return reply[:length]

    def add(self, device: Device) -> str:
        with self.lock:
            number = next(number for number in itertools.count() if number not in self.devices)
            self.devices[number] = self.files[f"rbd{number}"] = device
            self.details[str(number)] = Folder({"client_addr": Address(device), "refresh": Refresh(device)})
        return f"{BUS}/rbd{number}"

    def remove(self, number: int) -> None:
        device = self.devices.get(number)
        if device is None:
            raise error(errno.EINVAL)
        # FUSE reports a close a little later.
        if device.opened:
            time.sleep(0.25)
        with self.lock:
            if device.opened:
                raise error(errno.EBUSY)
            del self.devices[number], self.files[f"rbd{number}"], self.details[str(number)]
        closing = threading.Thread(target=device.close, daemon=True)
        closing.start()
        closing.join(10)

    def listing(self) -> str:
        with self.lock:
            return json.dumps([
                {"id": str(number), "pool": device.pool, "namespace": "", "name": device.name,
                 "snap": device.snapshot or "-", "device": f"{BUS}/rbd{number}"}
                for number, device in self.devices.items()
            ], separators=(",", ":"))


def main() -> None:
    mount("tmpfs", os.path.dirname(BUS), "mode=755")
    os.mkdir(BUS)
    Server(BUS, Folder(Control().files)).serve(lambda: print("ready", flush=True))


main()
