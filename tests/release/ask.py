"""Prints as JSON what a node or an agent answers: ask.py node|agent [SOCKET]"""

import http.client
import json
import socket
import struct
import sys
from urllib.parse import quote

KIND = sys.argv[1]
SOCKET = sys.argv[2] if len(sys.argv) > 2 else f"/run/blixard/{KIND}.sock"

# Each list, with the field that names its members and the paths below a member. "" is the member itself.
NAMED = ("name", [""])
CLUSTER_LISTS = {
    **dict.fromkeys(["images", "kernels", "tokens", "policies"], NAMED),
    **dict.fromkeys(["address-pools", "backup-targets", "storages"], NAMED),
    "nodes": ("name", ["", "/policy"]),
}
PROJECT_LISTS = {
    **dict.fromkeys(["vms", "volumes", "networks", "secrets", "policies"], NAMED),
    **dict.fromkeys(["images", "services", "schedules"], NAMED),
    **dict.fromkeys(["backups", "backup-restores", "moves"], ("id", [""])),
    "jobs": ("name", ["", ":logs"]),
    "applications": ("name", ["", ":rollout"]),
}
CLUSTER_PATHS = ["cluster", "cluster/ca", "cluster/defaults", "cluster/defaults/storage", "cluster/mesh"]
CLUSTER_PATHS += ["cluster/restore", "cluster/state-restore", "projects", "quotas", "join-tokens"]
PROJECT_PATHS = ["quota", "defaults", "defaults/storage", "outbound", "addresses", "kept-disks"]


def get(path):
    connection = http.client.HTTPConnection("node")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(SOCKET)
    connection.request("GET", path)
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != 200:
        # For example, a job may have no run, and a cluster below level 18 has no backups.
        print(f"left out: {path}: {text}", file=sys.stderr)
        return None
    return {"etag": response.getheader("etag"), "body": json.loads(text)}


def members(path):
    answer = get(path)
    return answer["body"]["items"] if answer else []


def paths_below(prefix, lists, others):
    yield from (f"{prefix}/{path}" for path in [*lists, *others])
    for kind, (field, ends) in lists.items():
        for item in members(f"{prefix}/{kind}"):
            yield from (f"{prefix}/{kind}/{quote(item[field], safe='')}{end}" for end in ends)


def node():
    """Each list, each of its members, and the resources that have no list."""
    paths = list(paths_below("/v1", CLUSTER_LISTS, CLUSTER_PATHS))
    for project in members("/v1/projects"):
        paths += paths_below(f"/v1/projects/{project['name']}", PROJECT_LISTS, PROJECT_PATHS)
    return {path: answer for path in paths if (answer := get(path))}


def agent():
    """The report. agent/ipc/src/frame.rs describes the header."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(SOCKET)
    message = json.dumps({"observe": {"agent_instance": 0, "revision": 0, "wait_ms": 0}}).encode()
    connection.send(struct.pack("<2sBBI", b"bx", 1, 1, len(message)) + message)
    return json.loads(connection.recv(1 << 20)[8:])["report"]


json.dump({"node": node, "agent": agent}[KIND](), sys.stdout, indent=1)
