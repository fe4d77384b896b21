#!/bin/sh
# Measures whole clusters in the lab. What is compared takes turns. RUNS=N sets the number of samples.
#   mesh.sh names    how soon a new VM is reached by name; needs `--hosts 2`
#   mesh.sh work     the work of a host for a new remote VM; needs `--hosts 4 --stage unpacked`
# shellcheck disable=SC2029,SC2033 # other hosts run the program `blixard`, with arguments from here
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../tests/commands.sh"
. "$here/samples.sh"
runs=${RUNS:-9}
[ -e /etc/rig/segment ] || { echo "run this in the lab: see bench/README.md" >&2; exit 2; }
folder=$(mktemp -d)

# reach HOST COLUMN: the VM `asker` looks up a name until it exists, and then pings it every 10 ms. Its host
# sees the first reply. Hosts of the lab have the same clock.
reach() {
    vm=new-$run-$1
    : >"$folder/tcpdump"
    timeout 120 tcpdump -i "$nic" -nn -tt -c 1 'icmp[0] = icmp-echoreply' \
        >"$folder/reply" 2>"$folder/tcpdump" &
    sniffer=$!
    soon 60 grep -q "listening on" "$folder/tcpdump"
    blixard exec asker sh -c \
        "while ping -4 -q -i 0.01 $vm.default.internal 2>&1 | grep 'bad address'; do :; done" >/dev/null &
    asker=$!
    begin=$(date +%s.%N)
    try blixard run -d --wait ready --name "$vm" --constraint "node=$1" busybox sleep 1000000
    wait "$sniffer" || fail "$vm was not reached"
    try blixard exec asker killall -INT ping
    wait "$asker"
    ready=$(ssh "$1" blixard inspect "$vm" | jq -e '.[0].timing.boot.guest_ready_us')
    times=$(python3 -c 'import sys, time
begin, reply, ready = map(float, sys.argv[1:])
print("%.1f %.1f" % ((reply - time.time() + time.monotonic()) * 1e3 - ready / 1e3, (reply - begin) * 1e3))' \
        "$begin" "$(cut -d ' ' -f 1 "$folder/reply")" "$ready")
    step "$vm was reached ${times% *} ms after it was ready (negative: before)"
    try blixard rm -f "$vm"
    [ "$run" != 0 ] || return 0
    add "ready to reached by name; peer: from its own host, ms" "ours < 100" "$2" "${times% *}"
    add "run to reached by name; peer: from its own host, ms" "" "$2" "${times#* }"
}

names() {
    try blixard run -d --wait ready --name asker --constraint node=rig0 busybox sleep 1000000
    nic=$(ip -j route get "$(blixard inspect asker | jq -r '.[0].addresses[0]')" | jq -r '.[0].dev')
    for run in $(seq 0 "$runs"); do
        reach rig1 0
        reach rig0 1
    done
}

# has_routes HOST COUNT: whether the host has this many routes to remote VMs.
has_routes() {
    found=$(ssh "$1" 'ip route show table all dev bxm' | grep -c '^[0-9a-f.:]* via ') || :
    [ "$found" = "$2" ] || { echo "$1 has $found routes"; return 1; }
}

# create LEADER FIRST LAST OPTION-OF-CURL: creates the VMs with these numbers on the leader's host.
create() {
    for number in $(seq "$2" "$3"); do
        [ "$number" = "$2" ] || echo next
        printf 'url = http://node/v1/projects/default/vms\nunix-socket = /run/blixard/node.sock\nfail\n'
        printf 'json = {"id":"01KD%022d","name":"vm-%d","spec":%s}\n' "$number" "$number" \
            '{"image":"busybox","memory_mib":64,"disk_mib":64}'
    done | ssh "$1" curl --no-progress-meter --fail-early "$4" -K - >/dev/null || fail "cannot create VMs"
}

# cluster LEADER HOST ROUTES: HOST is measured, and has one real VM. The leader gets a simulated agent once
# its tunnel exists, and all other VMs.
cluster() {
    for host in "$1" "$2"; do
        # shellcheck disable=SC2016 # the host's shell expands it
        ssh "$host" '. /opt/source/nix/systemd/steps.sh; prepare_host; systemctl start $(enabled_units)'
    done
    try ssh "$1" blixard cluster init --trusted-network --address "10.77.0.$((${1#rig} + 1)):7440"
    token=$(ssh "$1" blixard cluster token create)
    ssh "$2" blixard join "$token" --address "10.77.0.$((${2#rig} + 1)):7440"
    ssh "$2" '. /opt/source/tests/commands.sh; import_kernel'
    try ssh "$2" blixard image import /opt/images/busybox.tar --name busybox
    try ssh "$2" blixard run -d --wait ready --cold --constraint "node=$2" busybox sleep 1000000
    try ssh "$1" blixard node cordon "$2"
    soon 60 ssh "$1" ip link show bxm
    ssh "$1" 'systemctl mask --runtime --now blixard-agent; rm -f /run/blixard/agent.sock
        systemd-run -q sh -c "sleep infinity | /opt/source/target/programs/agent /run/blixard/agent.sock"'
    soon 60 ssh "$1" chown blixard /run/blixard/agent.sock
    soon 60 ssh "$1" "blixard node ls -o json | grep -q $((1 << 20))"
    echo '{"cpu_percent": 100000, "memory_percent": 1000, "disk_percent": 100000}' | ssh "$1" \
        curl -sSf -o /dev/null --unix-socket /run/blixard/node.sock -X PUT --json @- \
        "http://node/v1/nodes/$1/policy"
    create "$1" 1 $(($3 / 2)) --parallel
    soon 600 has_routes "$2" "$3"
}

# used HOST: prints the microseconds of processor time of its services, with the programs that they start.
used() {
    ssh "$1" 'for pid in $(systemctl show -P MainPID blixard-node blixard-agent blixard-netd blixard-names)
        do head -n 1 "/sys/fs/cgroup$(sed -n s/^0:://p /proc/$pid/cgroup)/cpu.stat"; done' |
        awk '{ sum += $2 } END { printf "%.0f\n", sum; exit NR != 4 }'
}

# sample LEADER HOST ROUTES COLUMN: ten VMs come one by one. What the host uses in as much idle time does not
# count, because it would bring the ratio closer to 1.
sample() {
    first=$((100000 + run * 10))
    sleep 2
    before=$(used "$2")
    now; begin=$now
    create "$1" "$first" $((first + 9)) "--rate 3/s"
    sleep 1.5
    now; ms=$((now - begin))
    busy=$(used "$2")
    sleep "${ms}e-3"
    idle=$(($(used "$2") - busy))
    try has_routes "$2" $(($3 + 20))
    add "new remote VM with 10,000 routes; peer: with 100, µs" "ratio <= 2" "$4" \
        $(((busy - before - idle) / 10))
    add "idle second with 10,000 routes; peer: with 100, µs" "" "$4" $((idle * 1000 / ms))
    seq -f vm-%.0f "$first" $((first + 9)) | ssh "$1" xargs blixard rm -f >/dev/null
    soon 60 has_routes "$2" "$3"
}

work() {
    cluster rig1 rig0 10000
    cluster rig3 rig2 100
    for run in $(seq "$runs"); do
        sample rig1 rig0 10000 0
        sample rig3 rig2 100 1
    done
}

case ${1:-} in
names) names ;;
work) work ;;
*) echo "usage: mesh.sh names|work" >&2; exit 2 ;;
esac
show
