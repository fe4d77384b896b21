#!/bin/sh
# Replaces the programs of a lab's host with those in /opt/release, before its services first start. The host
# keeps the lab's VMM. The folder /root/release is for install.sh, to go back after an upgrade.
set -eu
[ -e /etc/systemd/system/lab.target ] || { echo "this runs only on a host of a lab" >&2; exit 2; }
mkdir /root/release
for name in "" -agent -backup -init -link -names -netd -node -rbd; do
    [ ! -e /opt/release/blixard$name ] || ln -s /opt/release/blixard$name /root/release
done
ln -s /opt/blixard/blixard-vmm /root/release
install /root/release/blixard /usr/bin
install /root/release/blixard-* /usr/libexec/blixard

# The agent of dc91829f refuses cgroups without controllers, and a lab has no others.
if /opt/release/blixard-agent --help | grep -q -- --no-limits; then exit; fi
mkdir -p /sys/fs/cgroup/blixard /etc/systemd/system/blixard-agent.service.d
cat >/etc/systemd/system/blixard-agent.service.d/release.conf <<END
[Service]
UnsetEnvironment=BLIXARD_AGENT_NO_LIMITS
ExecStart=
ExecStart=/usr/libexec/blixard/blixard-agent --config /etc/blixard/agent.toml --no-cgroup --node-user blixard
END
systemctl daemon-reload
