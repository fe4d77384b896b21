"""Creates a VM with the generated client, waits for it, runs a command in it, watches it and removes it.

lifecycle.py URL IMAGE
"""

import json
import os
import secrets
import sys
from urllib.parse import urlencode

from blixard_client import AuthenticatedClient, Client
from blixard_client.api.vms import create_vm, delete_vm, get_vm, list_vms, update_vm
from blixard_client.models import (
    ApiError,
    ChangeVm,
    ChangeVmGone,
    CreateVm,
    ExecStatus,
    Phase,
    VmPatch,
    VmSpec,
    VmView,
    WatchEvent,
)
from websockets.sync.client import connect

PROJECT = "default"
STDIN, STDOUT, STATUS, CLOSE = 0, 1, 3, 255

url, image = sys.argv[1:3]
token = os.environ.get("BLIXARD_TOKEN") if url.startswith("https://") else None
client = AuthenticatedClient(url, token, timeout=130) if token else Client(url, timeout=130)


def expect(response, status, kind):
    assert response.status_code == status and isinstance(response.parsed, kind), response.content
    return response.parsed


def execute(name):
    """Sends input through a command. Generators do not support WebSocket."""
    query = urlencode({"command": ["sh", "-c", "cat; exit 3"], "stdin": "true"}, doseq=True)
    address = f"ws{url.removeprefix('http')}/v1/projects/{PROJECT}/vms/{name}:exec?{query}"
    output = b""
    with connect(address, additional_headers={"Authorization": f"Bearer {token}"} if token else {}) as socket:
        socket.send(bytes([STDIN]) + b"hello")
        socket.send(bytes([CLOSE, STDIN]))
        while (message := socket.recv(timeout=60))[0] != STATUS:
            assert message[0] == STDOUT, message
            output += message[1:]
    status = ExecStatus.from_dict(json.loads(message[1:]))
    assert (output, status.exit_code) == (b"hello", 3), (output, status)


def watch(vm_id, after):
    """The names that the VM had after a revision, until it was gone."""
    names = []
    with client.get_httpx_client().stream("GET", "/v1/watch", params={"after": after}) as response:
        assert response.status_code == 200, response.read()
        for line in response.iter_lines():
            change = WatchEvent.from_dict(json.loads(line)).change
            if isinstance(change, ChangeVm) and change.vm.id == vm_id:
                names.append(change.vm.name)
            if isinstance(change, ChangeVmGone) and change.vm_gone.id == vm_id:
                return names
    sys.exit("the watch ended before the VM was gone")


revision = list_vms.sync(PROJECT, client=client).revision
# The client chooses the id, a ULID, so that it can repeat the request.
vm_id = "0" + "".join(secrets.choice("0123456789ABCDEFGHJKMNPQRSTVWXYZ") for _ in range(25))
name = "api-" + vm_id[-8:].lower()
wanted = CreateVm(id=vm_id, name=name, spec=VmSpec(image=image, command=["sleep", "600"], memory_mib=128))
expect(create_vm.sync_detailed(PROJECT, client=client, body=wanted), 201, VmView)
try:
    ready = get_vm.sync_detailed(PROJECT, name, client=client, wait="ready", timeout_ms=120_000)
    vm = expect(ready, 200, VmView)
    assert vm.phase == Phase.RUNNING, vm
    assert vm.spec.default_sizes and vm.spec.default_sizes.disk_mib, "the client has stated a disk size"
    execute(name)
    rename = {"client": client, "body": VmPatch(name=name + "-b")}
    expect(update_vm.sync_detailed(PROJECT, vm_id, if_match=str(vm.generation + 1), **rename), 412, ApiError)
    expect(update_vm.sync_detailed(PROJECT, vm_id, if_match=str(vm.generation), **rename), 200, VmView)
finally:
    expect(delete_vm.sync_detailed(PROJECT, vm_id, client=client, force=True), 202, VmView)
names = watch(vm_id, revision)
assert (names[0], names[-1]) == (name, name + "-b"), names
expect(get_vm.sync_detailed(PROJECT, vm_id, client=client), 404, ApiError)
print("the generated client created, awaited, used, watched and removed a VM")
