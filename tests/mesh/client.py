"""A computer in the network of the hosts. It is a network namespace of the first host."""

import ctypes
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from hosts import HOSTS, sh, step

ADDRESS = "10.77.0.100"


def create() -> None:
    # A macvlan device cannot reach its own host, so the client has a second link to that one.
    sh(f"""ip netns add client
        ip link add lan link eth1 netns client type macvlan
        ip link add to-client up type veth peer name direct netns client
        for link in lan direct; do ip -n client link set $link up; done
        ip -n client address add {ADDRESS}/24 dev lan
        ip -n client route add {HOSTS["rig0"]} dev direct
        ip route add {ADDRESS} dev to-client src {HOSTS["rig0"]}""")


def enter_namespace() -> None:
    with open("/run/netns/client") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


# A socket belongs to the namespace of the thread that creates it.
INSIDE = ThreadPoolExecutor(1, initializer=enter_namespace)


def connect(host: str, port: int, timeout: float = 60) -> socket.socket:
    connection = INSIDE.submit(socket.socket).result()
    connection.settimeout(timeout)
    connection.connect((HOSTS[host], port))
    # Only the handshake shows whether a path works. An emulated guest may take much longer for its answer.
    connection.settimeout(60)
    return connection


def get(host: str, port: int, path: str, timeout: float = 60) -> str:
    with connect(host, port, timeout) as connection:
        connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        response = connection.makefile().read()
    assert response.split()[1:2] == ["200"], f"{host}:{port}{path}: {response!r}"
    return response.partition("\n\n")[2].strip()


def echo(connection: socket.socket) -> None:
    """Sends several full-size packets, and expects the same bytes back."""
    line = f"{time.time():6000}\n".encode()
    connection.sendall(line)
    assert connection.makefile("rb").readline() == line, "the connection has ended"


@contextmanager
def load(requests: list[Callable[[], object]], pause: float) -> Iterator[None]:
    """Repeats each request in its own thread, and once more after the block. None of them may fail."""
    over = threading.Event()

    def repeat(request: Callable[[], object]) -> int:
        count, is_last = 0, False
        while not is_last:
            is_last = over.wait(pause)
            try:
                request()
            except (AssertionError, OSError) as error:
                step(f"a request has failed at {time.strftime('%T')}: {error!r}")
                raise
            count += 1
        return count

    with ThreadPoolExecutor(len(requests)) as threads:
        counts = threads.map(repeat, requests)
        try:
            yield
        finally:
            over.set()
        step(f"all {sum(counts)} requests have succeeded")
