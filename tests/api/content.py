"""Gives a node an image, a kernel, and resources with the name `web`: content.py URL"""

import io
import sys
import tarfile

from blixard_client import Client
from blixard_client.api.images import import_image
from blixard_client.api.jobs import create_job
from blixard_client.api.kernels import import_kernel
from blixard_client.api.networks import create_network
from blixard_client.api.vms import create_vm
from blixard_client.api.volumes import create_volume
from blixard_client.models import CreateJob, CreateNetwork, CreateVm, CreateVolume, VmSpec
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

spec = VmSpec(image="img", command=["/bin/app"])
for operation, body in [
    (create_vm, CreateVm(id="1".zfill(26), name="web", spec=spec)),
    (create_job, CreateJob(id="2".zfill(26), name="web", spec=spec)),
    (create_volume, CreateVolume(id="3".zfill(26), name="web")),
    (create_network, CreateNetwork(name="web")),
]:
    response = operation.sync_detailed("default", client=client, body=body)
    assert response.status_code == 201, response.content
