#!/bin/sh
# Has blixard-rbd on this host of the lab use krbd.py instead of the kernel's client.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
cat >/etc/systemd/system/krbd.service <<X
[Service]
ExecStart=/usr/bin/python3 -B $here/krbd.py
ExecStartPost=/bin/sh -c 'until [ -e /sys/bus/rbd/control ]; do sleep 0.1; done'
X
mkdir /etc/systemd/system/blixard-rbd.service.d
cat >/etc/systemd/system/blixard-rbd.service.d/krbd.conf <<X
[Unit]
Requires=krbd.service
After=krbd.service
[Service]
Environment=PATH=$here/bin:/usr/bin
X
systemctl daemon-reload
