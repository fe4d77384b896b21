"""Prints as JSON what the `node` or the `agent` of this host answers."""

import http.client
import json
import socket
import struct
import sys
from urllib.parse import quote


def request(method, path, body=None, headers=None):
    connection = http.client.HTTPConnection("node")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect("/run/blixard/node.sock")
    connection.request(method, path, body, headers or {})
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status == 200, f"{path}: {text}"
    return {"etag": response.getheader("etag"), "body": json.loads(text)}


def node():
    """Each list, each of its members, and the resources that have no list."""
    lists = ["images", "kernels", "nodes", "tokens", "policies"]
    paths = ["cluster", "cluster/ca", "quotas", "join-tokens", "nodes/rig0/policy"]
    paths += ["projects/default/applications/shop", "projects/default/jobs/nightly:logs"]
    for project in ["projects/default", "projects/team"]:
        lists += [f"{project}/{kind}" for kind in ["vms", "volumes", "networks", "jobs", "secrets", "policies"]]
        paths.append(f"{project}/quota")
    for path in lists:
        items = request("GET", f"/v1/{path}")["body"]["items"]
        paths += [path] + [f"{path}/{quote(item['name'], safe='')}" for item in items]
    return {f"/v1/{path}": request("GET", f"/v1/{path}") for path in paths}


def agent():
    """The report. agent/ipc/src/frame.rs describes the header."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect("/run/blixard/agent.sock")
    message = json.dumps({"observe": {"agent_instance": 0, "revision": 0, "wait_ms": 0}}).encode()
    connection.send(struct.pack("<2sBBI", b"bx", 1, 1, len(message)) + message)
    return json.loads(connection.recv(1 << 16)[8:])["report"]


json.dump({"node": node, "agent": agent}[sys.argv[1]](), sys.stdout, indent=1)
