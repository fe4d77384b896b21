"""The life of sandboxes and snapshots."""

import asyncio
import hashlib
import http.server
import io
import json
import subprocess
import tarfile
import threading
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import httpx
import pytest
from e2b import AsyncSandbox, Sandbox, SandboxException, SandboxNotFoundException, SandboxQuery, SandboxState
from e2b import RateLimitException, TimeoutException
from host import blixard, inspect, until, vms


def seconds_left(sandbox: Sandbox) -> float:
    end: datetime = sandbox.get_info().end_at
    return (end - datetime.now(timezone.utc)).total_seconds()


def listed(**query: Any) -> list[str]:
    pages = Sandbox.list(SandboxQuery(**query), limit=1)
    found = []
    while pages.has_next:
        found += [info.sandbox_id for info in pages.next_items()]
    return found


def forked(parent: Sandbox, **options: Any) -> list[Sandbox]:
    forks = parent.fork(**options)
    assert all(isinstance(fork, Sandbox) for fork in forks), forks
    return [fork for fork in forks if isinstance(fork, Sandbox)]


def test_a_sandbox_is_listed_by_metadata_pauses_with_its_memory_and_expires(sandbox: Sandbox) -> None:
    metadata = {"a b&c": "100% = x+y ü"}
    own = Sandbox.create("busybox", timeout=200, metadata=metadata, envs={"GREETING": "hello"})
    info = own.get_info()
    assert (info.metadata, info.template_id, info.state) == (metadata, "busybox", SandboxState.RUNNING)
    assert 150 < seconds_left(own) <= 200
    assert listed(metadata=metadata) == [own.sandbox_id]
    assert listed()[0] == own.sandbox_id and sandbox.sandbox_id in listed()
    own.commands.run("echo $GREETING >/dev/shm/note")

    assert own.pause() and not own.pause() and not own.is_running()
    assert inspect(own.sandbox_id)["phase"] == "suspended"
    assert listed(state=[SandboxState.PAUSED]) == [own.sandbox_id]
    own.connect(timeout=500)
    assert own.commands.run("cat /dev/shm/note").stdout == "hello\n"
    own.connect(timeout=10)
    assert seconds_left(own) > 400

    own.set_timeout(1)
    until(lambda: own.sandbox_id not in " ".join(vms()).lower())
    assert not own.is_running() and not own.kill()
    with pytest.raises(SandboxNotFoundException):
        own.get_info()
    with pytest.raises(TimeoutException):
        own.commands.run("true")


def test_what_is_not_enforced_is_refused_and_leaves_nothing() -> None:
    before = vms()
    refused: list[tuple[dict[str, Any], str]] = [
        ({"network": {"allow_public_traffic": True}}, "allowPublicTraffic"),
        ({"network": {"mask_request_host": "a.test"}}, "maskRequestHost"),
        ({"network": {"deny_out": ["a.test"]}}, "expected an address"),
        ({"lifecycle": {"on_timeout": {"action": "pause", "mode": "filesystem"}}}, "without memory"),
        ({"lifecycle": {"on_timeout": "pause", "paused_retention": 3600}}, "pausedRetentionSeconds"),
        ({"volume_mounts": {"/data": "data"}}, "volumeMounts"),
        ({"metadata": {"blixard.sandbox": "x"}}, "must not begin"),
        ({"timeout": 10**9}, "at most a year"),
        ({"memory_mb": 1}, "memory"),
        ({"template": "127.0.0.1:1/missing"}, "cannot be pulled"),
    ]
    for options, words in refused:
        with pytest.raises(SandboxException, match=words):
            Sandbox.create(**options)
    with pytest.raises(RateLimitException):
        Sandbox.create(memory_mb=1 << 20)
    assert vms() == before


def test_network_rules_apply_to_a_running_sandbox(sandbox: Sandbox) -> None:
    server = http.server.ThreadingHTTPServer(("10.77.0.1", 0), http.server.SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    def reaches_host() -> bool:
        url = f"http://10.77.0.1:{server.server_port}/host.py"
        return "fetched" in sandbox.commands.run(f"wget -qO /dev/null {url} && echo fetched; true").stdout

    assert inspect(sandbox.sandbox_id)["attachments"] == {"isolated": True}
    assert not reaches_host()
    sandbox.update_network({"allow_out": ["10.77.0.1"]})
    until(reaches_host)
    sandbox.update_network({"deny_out": ["10.77.0.2"]})
    until(lambda: not reaches_host())
    sandbox.update_network({"deny_out": ["0.0.0.0/0"], "allow_out": ["10.77.0.1"]})
    until(reaches_host)
    sandbox.update_network({})
    assert "outbound" not in inspect(sandbox.sandbox_id)["attachments"]
    server.shutdown()


def test_metrics_show_the_present_use(sandbox: Sandbox) -> None:
    busy = sandbox.commands.run("while :; do :; done", background=True)
    until(lambda: sandbox.get_metrics()[-1].cpu_used_pct > 5)
    busy.kill()
    newest = sandbox.get_metrics()[-1]
    # The hosts of a lab cannot measure memory.
    assert 0 < newest.disk_used < newest.disk_total
    assert newest.mem_total == sandbox.get_info().memory_mb << 20
    assert sandbox.get_metrics(end=datetime.fromtimestamp(1000)) == []


@pytest.mark.long
def test_a_snapshot_outlives_its_sandbox_and_its_sandboxes_have_their_own_options() -> None:
    parent = Sandbox.create(envs={"A": "parent", "B": "parent"}, metadata={"of": "parent"})
    for note in ["first", "second"]:
        parent.commands.run(f"echo {note} >/dev/shm/note")
        assert parent.create_snapshot("saved").snapshot_id == "saved"
    snapshots = parent.list_snapshots()  # type: ignore[misc]  # mypy misreads the SDK's overloads
    assert [it.snapshot_id for it in snapshots.next_items()] == ["saved"]
    assert parent.kill()

    child = Sandbox.create("saved", envs={"B": "child"}, allow_internet_access=False)
    assert inspect(child.sandbox_id)["attachments"]["outbound"] == []
    assert child.get_info().metadata == {}
    with pytest.raises(SandboxException, match="other sizes"):
        Sandbox.create("saved", memory_mb=777)
    assert Sandbox.delete_snapshot("saved") and not Sandbox.delete_snapshot("saved")
    [fork] = forked(child)
    for sandbox in [child, fork]:
        assert sandbox.commands.run("echo $A $B $(cat /dev/shm/note)").stdout == "parent child second\n"
        sandbox.kill()


@pytest.mark.long
def test_any_suspended_fork_is_a_template_but_no_sandbox(sandbox: Sandbox) -> None:
    before = listed()
    copy = blixard("fork", "--suspended", sandbox.sandbox_id, "by-hand")
    assert listed() == before
    assert not Sandbox.kill(copy) and not Sandbox.delete_snapshot("by-hand")
    with pytest.raises(SandboxException, match="not a snapshot"):
        sandbox.create_snapshot("by-hand")
    with Sandbox.create("by-hand") as child:
        assert child.commands.run("echo works").stdout == "works\n"
    blixard("rm", "by-hand")


@pytest.mark.long
def test_a_suspended_vm_is_a_template_and_stays_suspended() -> None:
    blixard("run", "-d", "--wait", "ready", "--name", "asleep", "busybox", "sleep", "10000")
    blixard("exec", "asleep", "sh", "-c", "echo memory >/dev/shm/a; echo disk >/a")
    blixard("suspend", "asleep")
    for _ in range(2):
        with Sandbox.create("asleep") as child:
            assert child.commands.run("cat /dev/shm/a /a; rm /dev/shm/a /a").stdout == "memory\ndisk\n"
        assert inspect("asleep")["phase"] == "suspended"
    blixard("image", "tag", "busybox", "asleep")
    with pytest.raises(SandboxException, match="both an image and a suspended VM"):
        Sandbox.create("asleep")
    with Sandbox.create("asleep:latest") as child:
        assert not child.files.exists("/a")
    blixard("image", "rm", "asleep")
    blixard("resume", "asleep")
    assert blixard("exec", "asleep", "cat", "/dev/shm/a", "/a").split() == ["memory", "disk"]
    blixard("rm", "--force", "asleep")


@pytest.mark.long
def test_a_sandbox_pauses_at_its_timeout_and_resumes_for_a_command() -> None:
    with Sandbox.create(timeout=1, lifecycle={"on_timeout": "pause", "auto_resume": True}) as sandbox:
        until(lambda: inspect(sandbox.sandbox_id)["phase"] == "suspended")
        assert not sandbox.is_running()
        assert sandbox.commands.run("echo awake").stdout == "awake\n"
        assert seconds_left(sandbox) > 200


@pytest.mark.long
def test_a_repeated_request_creates_one_sandbox_and_an_abandoned_one_none() -> None:
    before = vms()
    first, second = (Sandbox.create(idempotency_key="once") for _ in range(2))
    assert first.sandbox_id == second.sandbox_id and first.kill()

    async def abandon(**options: Any) -> None:
        # No template has this size, so the guest boots.
        request = asyncio.create_task(AsyncSandbox.create(memory_mb=200, **options))
        await asyncio.to_thread(until, lambda: vms() != before)
        request.cancel()

    asyncio.run(abandon())
    until(lambda: vms() == before)

    asyncio.run(abandon(timeout=100, idempotency_key="again"))
    [kept] = vms() - before
    with Sandbox.create(memory_mb=200, timeout=100, idempotency_key="again") as repeated:
        assert vms() - before == {kept} and 50 < seconds_left(repeated) <= 100
    until(lambda: vms() == before)


def import_image(name: str, config: dict[str, object]) -> None:
    """Imports busybox with these settings, as an archive of Docker."""
    layer = Path("/opt/images/busybox.tar")
    layers = {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer.read_bytes()).hexdigest()]}
    settings = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": layers}
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(layer, "layer.tar")
        for path, text in [
            ("config.json", json.dumps(settings)),
            ("manifest.json", '[{"Config": "config.json", "Layers": ["layer.tar"]}]'),
        ]:
            entry = tarfile.TarInfo(path)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    subprocess.run(["blixard", "image", "import", "-", "--name", name], input=archive.getvalue(), check=True)


@pytest.mark.long
def test_commands_have_the_user_of_the_image_whose_own_command_does_not_run() -> None:
    import_image("modest", {"User": "nobody", "Entrypoint": ["touch", "/tmp/ran"]})
    with Sandbox.create("modest") as sandbox:
        assert sandbox.commands.run("id -un; ls /tmp").stdout == "nobody\n"
        assert sandbox.commands.run("id -un", user="root").stdout == "root\n"


@pytest.mark.long
def test_a_sandbox_that_cannot_start_leaves_nothing() -> None:
    before = vms()
    with pytest.raises(SandboxException):
        # The kernel does not fit.
        Sandbox.create(memory_mb=32, request_timeout=300)
    until(lambda: vms() == before)


def test_large_requests_are_refused(sandbox: Sandbox) -> None:
    config = sandbox.connection_config
    url, headers = f"{config.api_url}/v2/sandboxes", {"X-API-Key": config.api_key or ""}
    assert "over 1048576 bytes" in httpx.post(url, headers=headers, content=b" " * 1048577).json()["message"]
    assert httpx.get(url, headers=headers | {f"x-{number}": "a" for number in range(200)}).status_code == 431


@pytest.mark.long
def test_a_sandbox_that_runs_wild_harms_neither_another_nor_the_gateway(sandbox: Sandbox) -> None:
    def gateway_kib() -> int:
        pid = subprocess.check_output(["systemctl", "show", "-P", "MainPID", "blixard-sandbox"], text=True)
        return int(Path("/proc", pid.strip(), "status").read_text().split("RssAnon:")[1].split()[0])

    before = gateway_kib()
    with Sandbox.create() as wild:
        # Nobody reads this output.
        endless = wild.commands.run("yes", background=True, timeout=0)
        wild.commands.run("f() { f | f & sleep 999; }; sleep 5; f", background=True, timeout=0)
        for _ in range(10):
            assert sandbox.commands.run("sleep 1; echo well").stdout == "well\n"
        assert gateway_kib() < before + 16384
        endless.disconnect()
    assert not wild.is_running()
