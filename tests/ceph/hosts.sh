#!/bin/sh
# Gives three disposable hosts Ceph's client, forms a cluster, and runs failover.py. suite.sh starts it.
#   hosts.sh rig|lab
# shellcheck source-path=SCRIPTDIR/..
set -eu
tests=$(cd "$(dirname "$0")/.." && pwd)
place=$1 work=/opt/work folder=/tmp
. "$tests/commands.sh"

prepare_client() {
    soon 300 test -s $work/ceph.conf
    cp -rsn $work/client/usr/. /usr/ || :
    install -D -m 644 -t /etc/ceph $work/ceph.conf
    install -m 600 -t /etc/ceph $work/ceph.client.blixard.keyring
    # Python compiles its modules now, as the package's script would have it do.
    try ceph --id blixard osd blocklist ls
}

prepare_rig() {
    mkdir -p /etc/systemd/system/service.d /etc/blixard
    printf '[Service]\nTimeoutStartSec=900\nEnvironment=BLIXARD_AGENT_TEMPLATES=0\n' \
        >/etc/systemd/system/service.d/slow.conf
    printf 'BLIXARD_NODE_%s\n' ELECTION_TIMEOUT=2000 TIMEOUTS_LEADER_MS=10000 "LEASE=${LEASE:-30000}" \
        SMALL_DEFAULTS=true >/etc/blixard/node.env
    # A test reads the log of the last boot.
    mkdir -p /var/log/journal /etc/systemd/journald.conf.d
    printf '[Journal]\nStorage=persistent\n' >/etc/systemd/journald.conf.d/zz-ceph.conf
    systemctl restart systemd-journald
    journalctl --flush
    # Ceph runs outside the hosts. This unit has the place of an OSD in the order of a shutdown.
    cat >/etc/systemd/system/osd.service <<'X'
[Unit]
After=network-online.target
Before=remote-fs-pre.target ceph-osd.target
Wants=network-online.target remote-fs-pre.target ceph-osd.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=/bin/sh -c 'ls /sys/bus/rbd/devices >/root/mapped-at-shutdown'
[Install]
WantedBy=multi-user.target
X
    try sh "$tests/../nix/systemd/install.sh" /opt/blixard
    systemctl -q enable --now osd.service
}

prepare_lab() {
    systemctl set-environment BLIXARD_AGENT_TEMPLATES=0 ${LEASE:+"BLIXARD_NODE_LEASE=$LEASE"}
    sh "$tests/ceph/stand-in.sh"
    try sh -ec ". $tests/../nix/systemd/steps.sh; prepare_host; systemctl start \$(enabled_units)"
}

prepare_host() {
    prepare_client
    if [ "$place" = rig ]; then prepare_rig; else prepare_lab; fi
    soon 300 blixard ps
    refused systemctl is-active blixard-rbd.service
}

if [ "$(hostname)" != rig0 ]; then
    prepare_host
    exit
fi
others=""
for host in rig1 rig2; do
    ssh -n $host "LEASE=${LEASE:-}" sh "$tests/ceph/hosts.sh" "$place" &
    others="$others $!"
done
prepare_host
for job in $others; do wait "$job"; done

[ "$place" = lab ] || import_kernel
try blixard image import $work/database.tar --name database
# Encryption would cost an emulated host much time.
try blixard cluster init --address 10.77.0.1:7440 --trusted-network
for number in 1 2; do
    soon 300 blixard cluster token create
    try ssh -n rig$number blixard join "$(blixard -q cluster token create)" --address "10.77.0.$((number + 1)):7440"
    # The copies of kernel and image keep an emulated leader busy.
    soon 900 ssh -n rig$number "[ \$(ls /var/lib/blixard/agent/blobs | grep -vc incoming) -ge 4 ]"
done
# By default an operator must decide about the second loss of a host within a minute.
soon 300 blixard cluster limit-down --percent 100
if [ "$place" = rig ]; then
    . "$tests/second-host.sh"
    for second in rig1 rig2; do prepare_reboots && on sync; done
fi

report() {
    for host in rig0 rig1 rig2; do
        printf '\n==== %s\n' $host
        timeout 120 ssh -n -o ControlPath=none $host "dmesg | tail -n 15
            journalctl -q --no-pager -n 5000 -u 'blixard*' -u krbd | grep -v ' INFO request: ' | tail -n 80"
    done
    longest=60
    for command in 'node ls' 'storage ls' 'volume ls' 'ps -a -o wide' 'events' 'logs --stream all --tail 40 db'; do
        # shellcheck disable=SC2086 # a list of words
        blixard $command | tail -n 60
    done
}
PYTHONPATH=$tests/mesh try python3 -B "$tests/ceph/failover.py" "$place"
