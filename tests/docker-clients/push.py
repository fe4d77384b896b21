"""Puts images into the registry of this host, under the names that the clients pull."""

import gzip
import hashlib
import json
import sys
from pathlib import Path
from urllib.request import Request, urlopen

REGISTRY = "http://127.0.0.1/v2/library"
TYPE = "application/vnd.oci.image"
SHELL = {"Cmd": ["/bin/sh"], "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]}
POSTGRES = {"Cmd": ["/start"], "User": "postgres", "ExposedPorts": {"5432/tcp": {}}, "StopSignal": "SIGINT"}
IMAGES: dict[str, tuple[str, object]] = {
    "alpine:3.10": ("/opt/work/alpine.tar", SHELL),
    "alpine:latest": ("/opt/work/alpine.tar", SHELL),
    "hello-world:latest": ("/opt/images/busybox.tar", {"Cmd": ["echo", "hello"]}),
    "postgres:latest": ("/opt/work/postgres.tar", POSTGRES),
}


def digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def blob(repository: str, kind: str, data: bytes) -> dict[str, object]:
    place = urlopen(Request(f"{REGISTRY}/{repository}/blobs/uploads/", method="POST")).headers["Location"]
    headers = {"Content-Type": "application/octet-stream"}
    urlopen(Request(f"{place}&digest={digest(data)}", data, headers, method="PUT"))
    return {"mediaType": f"{TYPE}.{kind}", "digest": digest(data), "size": len(data)}


def push(name: str) -> None:
    (repository, tag), (path, settings) = name.split(":"), IMAGES[name]
    layer = Path(path).read_bytes()
    files = {"type": "layers", "diff_ids": [digest(layer)]}
    config = {"architecture": "amd64", "os": "linux", "config": settings, "rootfs": files}
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{TYPE}.manifest.v1+json",
        "config": blob(repository, "config.v1+json", json.dumps(config).encode()),
        "layers": [blob(repository, "layer.v1.tar+gzip", gzip.compress(layer, 0))],
    }
    url, headers = f"{REGISTRY}/{repository}/manifests/{tag}", {"Content-Type": f"{TYPE}.manifest.v1+json"}
    urlopen(Request(url, json.dumps(manifest).encode(), headers, method="PUT"))


for wanted in sys.argv[1:]:
    push(wanted)
