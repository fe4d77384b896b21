#!/bin/sh
# Runs shop.py over WireGuard on three hosts of the rig. One has Docker, one firewalld and one ufw.
#   firewalls.sh PACKAGE FOLDER       FOLDER has the packages for each host in a folder with its name
# shellcheck source-path=SCRIPTDIR/..
set -eu
tests=$(cd "$(dirname "$0")/.." && pwd)
folder=/tmp second=rig2
. "$tests/commands.sh"
. "$tests/debian-packages.sh"

# The operator opens only what the manual lists.
prepare_host() {
    mkdir -p /etc/systemd/system/service.d /etc/blixard
    printf '[Service]\nTimeoutStartSec=900\n' >/etc/systemd/system/service.d/slow.conf
    # Under load, three emulated hosts on two processors need more than a second to answer a vote.
    printf 'BLIXARD_NODE_%s\n' ELECTION_TIMEOUT=2000 TIMEOUTS_LEADER_MS=10000 LEASE=40000 SMALL_DEFAULTS=true \
        >/etc/blixard/node.env
    systemctl set-environment BLIXARD_AGENT_TEMPLATES=0
    install_downloaded "$2/$(hostname)"
    case $(hostname) in
    rig0)
        sysctl -qw net.ipv4.ip_forward=0
        try systemctl start docker
        try has "policy drop" nft list chain ip filter FORWARD
        ;;
    rig1)
        try firewall-offline-cmd --add-port 7440/tcp
        try systemctl start firewalld
        ;;
    rig2)
        try ufw allow 22,7440/tcp
        try ufw --force enable
        ;;
    esac
    try dpkg -i "$1" </dev/null
    [ "$(hostname)" != rig1 ] || soon 300 firewall-cmd --info-policy blixard-mesh
    soon 300 blixard ps
}

if [ "$(hostname)" != rig0 ]; then
    prepare_host "$@"
    exit
fi
others=""
for host in rig1 rig2; do
    ssh -n $host sh "$tests/mesh/firewalls.sh" "$@" &
    others="$others $!"
done
prepare_host "$@"
for job in $others; do wait "$job"; done

import_kernel
try blixard image import /opt/images/busybox.tar --name busybox
try blixard cluster init --address 10.77.0.1:7440
for host in 1 2; do
    try ssh -n rig$host blixard join "$(blixard cluster token create)" --address "10.77.0.$((host + 1)):7440"
    # The copies of kernel and image keep an emulated leader busy.
    soon 600 ssh -n rig$host "ls /var/lib/blixard/agent/blobs | grep -vc incoming | grep -x 4"
done
is_encrypted() { blixard cluster mesh -o json | jq -e '.settings.encrypted and all(.nodes[]; .in_mesh)'; }
soon 300 is_encrypted
soon 300 blixard doctor --cluster
try python3 -B "$tests/mesh/shop.py"

# The lost host returns with a new key.
. "$tests/second-host.sh"
prepare_reboots
reboot_host
soon 600 on curl -fsS -m 30 127.0.0.1:8080/name
step "mesh: VMs reach each other through WireGuard beside Docker, firewalld and ufw"
