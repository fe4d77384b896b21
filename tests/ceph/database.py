"""A client of PostgreSQL that records each transaction that it saw committed."""

import contextlib
import itertools
import socket
import struct
import threading
import time


class Connection:
    """Speaks enough of PostgreSQL's protocol for simple queries without a password."""

    def __init__(self, address: str, patience: float):
        self.socket = socket.create_connection((address, 5432), timeout=3)
        self.socket.settimeout(patience)
        self.input = self.socket.makefile("rb")
        self.exchange(b"", struct.pack("!I", 3 << 16) + b"user\0postgres\0\0")

    def query(self, text: str) -> list[str]:
        """Returns the only column of the result. The transaction is committed then."""
        return self.exchange(b"Q", text.encode() + b"\0")

    def exchange(self, kind: bytes, body: bytes) -> list[str]:
        self.socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        rows: list[str] = []
        while True:
            kind, length = struct.unpack("!cI", self.read(5))
            body = self.read(length - 4)
            if kind == b"E":
                raise ConnectionError(body.replace(b"\0", b" ").decode())
            if kind == b"D":
                rows.append(body[6:].decode())
            if kind == b"Z":
                return rows

    def read(self, length: int) -> bytes:
        data = self.input.read(length)
        if len(data) < length:
            raise ConnectionError("the server has closed the connection")
        return data


class Writers:
    """Inserts numbers through each host's port all the time, so it would also find a second running copy."""

    def __init__(self, addresses: dict[str, str], pause: float):
        self.numbers = itertools.count()
        self.pause = pause
        # For each host: the committed numbers, each with the time of the reply.
        self.committed: dict[str, list[tuple[int, float]]] = {host: [] for host in addresses}
        self.connections: dict[str, Connection] = {}
        for host, address in addresses.items():
            threading.Thread(target=self.write, args=(host, address), daemon=True).start()

    def write(self, host: str, address: str) -> None:
        while True:
            try:
                connection = self.connections[host] = Connection(address, 60)
                while True:
                    number = next(self.numbers)
                    connection.query(f"INSERT INTO numbers VALUES ({number})")
                    self.committed[host].append((number, time.monotonic()))
                    time.sleep(self.pause)
            except OSError:
                time.sleep(4 * self.pause)

    def reconnect(self, host: str) -> None:
        """Ends the wait for a server that is gone."""
        with contextlib.suppress(KeyError, OSError):
            self.connections[host].socket.shutdown(socket.SHUT_RDWR)

    def times(self, host: str, since: float) -> list[float]:
        return [at for _, at in list(self.committed[host]) if at > since]

    def all(self) -> set[int]:
        return {number for commits in self.committed.values() for number, _ in list(commits)}
