"""Files and watchers."""

import asyncio
import io
import os
import subprocess
from datetime import datetime, timezone

import pytest
from e2b import (
    AsyncSandbox,
    AuthenticationException,
    FileNotFoundException,
    FilesystemEvent,
    FilesystemEventType,
    FileType,
    InvalidArgumentException,
    NotEnoughSpaceException,
    NotFoundException,
    Sandbox,
    SandboxException,
)


def test_files_are_written_listed_moved_and_removed(sandbox: Sandbox) -> None:
    files = sandbox.files
    written = files.write_files([{"path": 'tree/b/"ü"\\', "data": "text"}, {"path": "tree/a", "data": b""}])
    shown = sandbox.commands.run("pwd; ln -s b tree/link; cat tree/b/*").stdout
    top = shown.split("\n")[0].rstrip("/") + "/tree"
    assert shown.endswith("text") and [file.path for file in written] == [f'{top}/b/"ü"\\', f"{top}/a"]
    listed = files.list("tree", depth=2)
    kinds = [FileType.FILE, FileType.DIR, FileType.FILE, FileType.SYMLINK]
    assert [entry.type for entry in listed] == kinds and listed[3].symlink_target == f"{top}/b"
    moved = files.rename(written[0].path, "tree/c/d")
    assert (moved.name, moved.size, moved.mode, moved.permissions) == ("d", 4, 0o644, "-rw-r--r--")
    assert moved.owner == "root" and abs((datetime.now(timezone.utc) - moved.modified_time).days) <= 1
    assert (files.read("tree/c/d"), files.read("tree/a")) == ("text", "")
    assert not files.make_dir("tree/c")
    files.remove("tree")
    assert not files.exists("tree")


@pytest.mark.long
def test_streams_and_gzip_keep_the_content(sandbox: Sandbox) -> None:
    data = os.urandom(1 << 20) + bytes(2 << 20)
    for gzip in (False, True):
        sandbox.files.write("~/stream", io.BytesIO(data), gzip=gzip)
        with sandbox.files.read("~/stream", format="stream", gzip=gzip) as stream:
            assert b"".join(stream) == data
        sandbox.files.remove("~/stream")
    assert "MemTotal" in sandbox.files.read("/proc/meminfo")


@pytest.mark.long
def test_a_write_replaces_the_metadata_of_a_file(sandbox: Sandbox) -> None:
    assert sandbox.files.write("/tagged", "", metadata={"a": "1"}).metadata == {"a": "1"}
    sandbox.files.write("/tagged", io.BytesIO(), metadata={"b": "2"})
    assert sandbox.files.get_info("/tagged").metadata == {"b": "2"}


def test_wrong_paths_and_users_raise_the_exceptions_of_the_sdk(sandbox: Sandbox) -> None:
    with pytest.raises(FileNotFoundException):
        sandbox.files.read("/missing")
    with pytest.raises(FileNotFoundException):
        sandbox.files.rename("/missing", "/other")
    with pytest.raises(InvalidArgumentException, match="directory"):
        sandbox.files.write("/bin", bytes(8 << 20))
    with pytest.raises(InvalidArgumentException, match="Permission denied"):
        sandbox.files.make_dir("/bin/new", user="1234")
    with pytest.raises(AuthenticationException, match="stranger"):
        sandbox.files.read("/bin/sh", user="stranger")
    sandbox.files.remove("/missing")


@pytest.mark.long
def test_a_full_disk_is_reported_and_keeps_no_part_of_the_file(sandbox: Sandbox) -> None:
    sandbox.commands.run("mkdir /small && mount -t tmpfs -o size=1m tmpfs /small")
    with pytest.raises(NotEnoughSpaceException):
        sandbox.files.write("/small/big", bytes(32 << 20))
    assert sandbox.files.list("/small") == []


@pytest.mark.long
def test_a_long_list_is_complete_or_refused(sandbox: Sandbox) -> None:
    sandbox.commands.run("mkdir /many && mount -t tmpfs -o nr_inodes=0 tmpfs /many")
    sandbox.commands.run("seq 1000 2999 | xargs touch", cwd="/many")
    assert [entry.name for entry in sandbox.files.list("/many")] == [str(n) for n in range(1000, 3000)]
    sandbox.commands.run("seq 50001 | xargs touch", cwd="/many", timeout=300)
    with pytest.raises(SandboxException, match="more than 50000 entries"):
        sandbox.files.list("/many")
    sandbox.commands.run("umount /many")


@pytest.mark.long
def test_a_folder_of_the_image_can_be_renamed(sandbox: Sandbox) -> None:
    before = [entry.name for entry in sandbox.files.list("/usr", depth=3)]
    sandbox.files.rename("/usr", "/renamed")
    sandbox.files.rename("/renamed", "/usr")
    assert [entry.name for entry in sandbox.files.list("/usr", depth=3)] == before


def test_a_watcher_has_each_change_once(sandbox: Sandbox) -> None:
    sandbox.files.make_dir("/watched")
    watcher = sandbox.files.watch_dir("/watched", recursive=True, include_entry=True)
    sandbox.files.write("/watched/new/file", "x")
    events = watcher.get_new_events()
    assert (events[0].type, events[0].name) == (FilesystemEventType.CREATE, "new")
    assert (events[-1].type, events[-1].name) == (FilesystemEventType.WRITE, "new/file")
    assert events[-1].entry is not None and events[-1].entry.size == 1
    assert watcher.get_new_events() == []
    watcher.stop()


@pytest.mark.long
def test_a_watcher_outlives_the_gateway_until_it_is_stopped(sandbox: Sandbox) -> None:
    sandbox.files.make_dir("/tmp/kept", user="1234")
    watcher = sandbox.files.watch_dir("/tmp/kept", user="1234")
    subprocess.run(["systemctl", "restart", "blixard-sandbox"], check=True)
    subprocess.run(["blixard", "file", "mkdir", f"{sandbox.sandbox_id}:/tmp/kept/new"], check=True)
    assert [event.name for event in watcher.get_new_events()] == ["new"]
    watcher.stop()
    with pytest.raises(NotFoundException):
        watcher.stop()


@pytest.mark.long
def test_the_asynchronous_sdk_gets_a_stream_of_changes(sandbox: Sandbox) -> None:
    async def first_event() -> FilesystemEvent:
        box = await AsyncSandbox.connect(sandbox.sandbox_id)
        with pytest.raises(FileNotFoundException):
            await box.files.watch_dir("/streamed", lambda event: None)
        await box.files.write("/streamed/old", "x")
        events: asyncio.Queue[FilesystemEvent] = asyncio.Queue()
        watch = await box.files.watch_dir("/streamed", events.put_nowait)
        await box.files.remove("/streamed/old")
        event = await asyncio.wait_for(events.get(), 60)
        await watch.stop()  # type: ignore[no-untyped-call]  # the SDK does not annotate it
        return event

    event = asyncio.run(first_event())
    assert (event.type, event.name) == (FilesystemEventType.REMOVE, "old")
