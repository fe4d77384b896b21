#!/bin/sh
# Replaces the programs of a lab's host with those in /opt/release, before its services first start. The host
# keeps the lab's VMM. The folder /root/release is for install.sh, to go back after an upgrade.
set -eu
[ -e /etc/systemd/system/lab.target ] || { echo "this runs only on a host of a lab" >&2; exit 2; }
mkdir /root/release /etc/systemd/system/blixard-agent.service.d
for name in blixard blixard-agent blixard-init blixard-names blixard-netd blixard-node; do
    ln -s /opt/release/$name /root/release
done
ln -s /opt/blixard/blixard-vmm /root/release
install /root/release/blixard /usr/bin
install /root/release/blixard-* /usr/libexec/blixard

# The released agent refuses cgroups without controllers, and a lab has no others.
mkdir -p /sys/fs/cgroup/blixard
cat >/etc/systemd/system/blixard-agent.service.d/release.conf <<END
[Service]
UnsetEnvironment=BLIXARD_AGENT_NO_LIMITS
ExecStart=
ExecStart=/usr/libexec/blixard/blixard-agent --config /etc/blixard/agent.toml --no-cgroup --node-user blixard
END
systemctl daemon-reload
