"""Stands in for netem on kernels without it: slow-link.py FROM TO DELAY-MS LOSS-PERCENT

Creates two TAP devices and passes frames between them. Only those from FROM to TO are delayed and lost.
"""
import collections
import fcntl
import os
import random
import select
import struct
import sys
import time

TUNSETIFF, IFF_TAP_NO_PI = 0x400454CA, 0x1002


def tap(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return device


def send(device: int, frame: bytes) -> None:
    try:
        os.write(device, frame)
    except OSError:
        pass  # The device is not up yet.


source, target = tap(sys.argv[1]), tap(sys.argv[2])
delay, loss = float(sys.argv[3]) / 1000, float(sys.argv[4]) / 100
waiting: collections.deque[tuple[float, bytes]] = collections.deque()
while True:
    timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
    for device in select.select([source, target], [], [], timeout)[0]:
        try:
            frame = os.read(device, 65536)
        except OSError:
            sys.exit()  # The device was deleted.
        if device == target:
            send(source, frame)
        elif random.random() >= loss:
            waiting.append((time.monotonic() + delay, frame))
    while waiting and waiting[0][0] <= time.monotonic():
        send(target, waiting.popleft()[1])
