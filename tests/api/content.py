"""Gives a node with a simulated agent the image `img` and the kernel `default`: content.py URL"""

import io
import sys
import tarfile

from blixard_client import Client
from blixard_client.api.images import import_image
from blixard_client.api.kernels import import_kernel
from blixard_client.types import File


def tar(files):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return File(payload=io.BytesIO(data.getvalue()))


# The smallest file that is accepted as a kernel: a header of the Linux boot protocol with a version text.
kernel = bytearray(8192)
for offset, part in {
    0x1F1: b"\x01",
    0x1FE: b"\x55\xaa\xeb\x66HdrS\x0f\x02",
    0x20E: b"\x00\x10\x00\x01",
    0x236: b"\x01",
    0x1200: b"6.1.0-test (builder)",
}.items():
    kernel[offset : offset + len(part)] = part

client = Client(sys.argv[1])
for operation, name, files in [
    (import_image, "img", {"bin/app": b"#!/bin/sh\n"}),
    (import_kernel, "default", {"kernel": kernel, "release": b"6.1.0-test\n"}),
]:
    response = operation.sync_detailed(client=client, name=name, body=tar(files))
    assert response.status_code == 201, response.content
