"""Uses shared files in the scenarios of locks.rs, on the host and in guests: FUNCTION PATH ARGUMENT..."""

import fcntl
import mmap
import os
import struct
import sys
import time


def meet(path, name, parties):
    """Starting takes seconds in an emulated guest, and the others must not be done by then."""
    os.makedirs(f"{path}.ready", exist_ok=True)
    open(f"{path}.ready/{name}", "w").close()
    while len(os.listdir(f"{path}.ready")) < int(parties):
        time.sleep(0.05)


def count(path, name, parties):
    """Adds 30 in each of three ways: in the locked file, in another one, and by replacing that."""
    meet(path, name, parties)
    kept = os.open(f"{path}.fcntl", os.O_RDWR | os.O_CREAT)
    for _ in range(30):
        fcntl.lockf(kept, fcntl.LOCK_EX)
        number = int(os.pread(kept, 8, 0) or 0)
        time.sleep(0.005)
        os.pwrite(kept, b"%8d" % (number + 1), 0)
        fcntl.lockf(kept, fcntl.LOCK_UN)
        with open(f"{path}.lock", "a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for file, written in [(f"{path}.flock",) * 2, (f"{path}.renamed", f"{path}.new")]:
                number = int(open(file).read()) if os.path.exists(file) else 0
                with open(written, "w") as new:
                    new.write(f"{number + 1:8}")
                os.rename(written, file)
        time.sleep(0.01)


def hold(path, seconds):
    with open(path, "a") as file:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if float(seconds):
            print("held", file=file, flush=True)
            time.sleep(float(seconds))


def connect(path, timeout):
    import sqlite3

    # SQLite would create a file that only this user can write.
    if not os.path.exists(path):
        open(path, "a").close()
    return sqlite3.connect(path, timeout=timeout, isolation_level=None)


def insert(path, name, parties):
    database = connect(path, 600)
    meet(path, name, parties)
    database.execute("create table if not exists rows (writer, text)")
    for _ in range(20):
        database.execute("insert into rows values (?, randomblob(3000))", (name,))
        time.sleep(0.05)


def log_ahead(path, seconds):
    database = connect(path, 1)
    database.execute("pragma journal_mode=wal")
    database.execute("create table if not exists rows (writer, text)")
    database.execute("insert into rows values ('wal', randomblob(3000))")
    if float(seconds):
        connect(path, 1).execute("insert into rows values ('wal', 0)")
        open(f"{path}.open", "w").close()
        time.sleep(float(seconds))


def check(path):
    database = connect(path, 1)
    print(*database.execute("select * from pragma_integrity_check, (select count(*) from rows)").fetchone())


def map_file(path, mode):
    with open(path, mode) as file:
        access = mmap.ACCESS_WRITE if "+" in mode else mmap.ACCESS_READ
        print(mmap.mmap(file.fileno(), 0, access=access).read().decode(), end="")


def watch(*paths):
    import ctypes

    kinds = {2: "modify", 4: "attrib", 8: "close_write", 0x100: "create", 0x200: "delete", 0x400: "delete_self"}
    libc = ctypes.CDLL(None)
    events = libc.inotify_init()
    watched = {libc.inotify_add_watch(events, path.encode(), sum(kinds)): path for path in paths}
    print("watching", flush=True)
    while data := os.read(events, 65536):
        while data:
            number, mask, _, length = struct.unpack_from("iIII", data)
            name, data = data[16 : 16 + length].rstrip(b"\0").decode(), data[16 + length :]
            print(kinds.get(mask & 0xFFF), os.path.join(watched[number], name).rstrip("/"), flush=True)


os.umask(0)
globals()[sys.argv[1]](*sys.argv[2:])
