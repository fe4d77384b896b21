"""A sandbox harms neither another sandbox nor the gateway."""

import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from e2b import CommandExitException, Sandbox

from host import blixard, inspect, until

pytestmark = pytest.mark.long

# The gateway may grow by this much. The floods below are several times as large.
GROWTH_KIB = 16 << 10
FLOOD_BYTES = 64 << 20


def gateway() -> tuple[int, int]:
    """Returns the process id of the gateway, and the KiB that it has allocated."""
    pid = int(subprocess.check_output(["systemctl", "show", "--value", "-p", "MainPID", "blixard-sandbox"]))
    [kib] = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return pid, int(kib)


def assert_unharmed(neighbour: Sandbox, before: tuple[int, int], seconds: float = 0) -> None:
    end = time.monotonic() + seconds
    while True:
        assert neighbour.commands.run("echo fine >/fine && sync && cat /fine").stdout == "fine\n"
        pid, kib = gateway()
        assert pid == before[0] and kib < before[1] + GROWTH_KIB, (before, pid, kib)
        if time.monotonic() >= end:
            return
        time.sleep(1)


@pytest.fixture
def noisy() -> Iterator[Sandbox]:
    sandbox = Sandbox.create(timeout=1800, request_timeout=300)
    yield sandbox
    assert sandbox.kill()


def test_endless_output(sandbox: Sandbox, noisy: Sandbox) -> None:
    before = gateway()
    endless = "cat /dev/zero"
    stalled = [noisy.commands.run(endless, background=True, timeout=0) for _ in range(4)]
    abandoned = noisy.commands.run(endless, background=True, timeout=0)
    abandoned.disconnect()
    assert_unharmed(sandbox, before, seconds=10)
    assert noisy.commands.kill(abandoned.pid)

    read = 0
    for text, _, _ in noisy.commands.run(endless, background=True, timeout=0, retain_output=False):
        read += len(text or "")
        if read > FLOOD_BYTES:
            break
    assert read > FLOOD_BYTES
    assert_unharmed(sandbox, before)
    [init_kib] = re.findall(r"\d+", noisy.commands.run("grep RssAnon /proc/1/status").stdout)
    assert int(init_kib) < GROWTH_KIB
    assert all(handle.kill() for handle in stalled)


def test_a_fork_bomb(sandbox: Sandbox, noisy: Sandbox) -> None:
    before = gateway()
    script = "f() { while :; do f & done; }; echo lit; f; sleep 600"
    bomb = noisy.commands.run(script, background=True, timeout=0)
    assert next(iter(bomb))[0]
    assert_unharmed(sandbox, before, seconds=30)


def test_a_full_disk(sandbox: Sandbox, noisy: Sandbox) -> None:
    before = gateway()
    with pytest.raises(CommandExitException, match="No space left"):
        noisy.commands.run("cat /dev/zero >/full", timeout=900)
    assert_unharmed(sandbox, before)
    assert noisy.commands.run("rm /full && echo again >/again && cat /again").stdout == "again\n"


def test_sandboxes_of_every_origin_cannot_connect_to_each_other(sandbox: Sandbox, noisy: Sandbox) -> None:
    server = sandbox.commands.run("httpd -f -p 8058 -h /etc", background=True, timeout=0)
    address = inspect(sandbox.sandbox_id)["addresses"][0]
    fetch = f"wget -qO /dev/null {address}:8058/hostname 2>&1 && echo fetched; true"
    blixard("run", "-d", "--wait=ready", "--name=ordinary", "--outbound=none", "busybox", "sleep", "10000")
    until(lambda: "fetched" in blixard("exec", "ordinary", "sh", "-c", fetch))
    blixard("suspend", "ordinary")

    [fork] = noisy.fork(request_timeout=300)
    assert isinstance(fork, Sandbox)
    with fork, Sandbox.create("ordinary", request_timeout=300) as of_vm:
        for client in [noisy, fork, of_vm]:
            assert "Connection refused" in client.commands.run(fetch).stdout
        vm = inspect(of_vm.sandbox_id)
        assert (vm["attachments"]["outbound"], vm["spec"]["placement"]["on_node_loss"]) == ([], "wait")
    blixard("update", noisy.sandbox_id, "--isolated=false")
    until(lambda: "fetched" in noisy.commands.run(fetch).stdout)
    blixard("rm", "--force", "ordinary")
    server.kill()
