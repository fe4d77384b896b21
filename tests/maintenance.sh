#!/bin/sh
# Three hosts are drained and rebooted in turn while PostgreSQL serves a client in another VM. No guest may boot
# again, and no transaction or connection may be lost. It runs on rig0, which is not part of the cluster,
# because that host cannot reboot. /opt/work has the image of small-postgres.sh.
#   maintenance.sh rig|lab
# shellcheck source-path=SCRIPTDIR
set -eu
tests=$(cd "$(dirname "$0")" && pwd)
place=$1 folder=/tmp members="rig1 rig2 rig3"
. "$tests/commands.sh"

install_here() {
    mkdir -p /etc/systemd/system/service.d /etc/blixard
    printf '[Service]\nTimeoutStartSec=900\nEnvironment=BLIXARD_AGENT_TEMPLATES=0\n' \
        >/etc/systemd/system/service.d/slow.conf
    echo BLIXARD_NODE_SMALL_DEFAULTS=true >/etc/blixard/node.env
    [ "$place" = lab ] ||
        printf 'BLIXARD_NODE_%s\n' ELECTION_TIMEOUT=2000 TIMEOUTS_LEADER_MS=10000 LEASE=60000 >>/etc/blixard/node.env
    echo BLIXARD_NODE_TIMEOUTS_MOVE_PAUSE_MS=60000 >>/etc/blixard/node.env
    try sh "$tests/../nix/systemd/install.sh" /opt/blixard
    soon 300 blixard ps
    [ "$(hostname)" = rig1 ] || return 0
    import_kernel
    try blixard image import /opt/work/database.tar --name database
    # Encryption of the guests' packets would cost an emulated host much time.
    try blixard cluster init --address 10.77.0.2:7440 --trusted-network
}
if [ "$(hostname)" != rig0 ]; then
    install_here
    exit
fi

. "$tests/second-host.sh"
# Commands go to the node of the host `$asked`.
asked=rig1
blixard() {
    for word; do
        shift
        set -- "$@" "'$(printf %s "$word" | sed "s/'/'\\\\''/g")'"
    done
    timeout "$longest" ssh -n $asked blixard "$@"
}
report() {
    longest=60
    for second in $members; do
        printf '\n==== %s\n' "$second"
        on "dmesg | tail -n 15; journalctl -q -n 5000 -u 'blixard*' | grep -v ' INFO request: ' | tail -n 80"
    done
    for command in 'node ls' 'ps -a -o wide' 'migrate --list' events 'logs --tail 20 db' 'logs --tail 20 client'; do
        # shellcheck disable=SC2086 # a list of words
        blixard $command | tail -n 60
    done
}

form_cluster() {
    jobs=
    for second in $members; do
        on sh "$tests/maintenance.sh" "$place" &
        jobs="$jobs $!"
    done
    for job in $jobs; do wait "$job" || fail "an installation has failed"; done
    for number in 2 3; do
        second=rig$number
        soon 300 blixard cluster token create
        try on blixard join "$(blixard -q cluster token create)" --address "10.77.0.$((number + 1)):7440"
        soon 900 on "[ \$(ls /var/lib/blixard/agent/blobs | grep -vc incoming) -ge 4 ]"
    done
    [ "$place" = lab ] || for second in $members; do prepare_reboots; done
}

# psql makes one connection, and ends with its first error. Each transaction adds the next number, so the client
# would see a number twice if one was lost.
client='until psql -c "CREATE TABLE IF NOT EXISTS numbers (n int PRIMARY KEY)" >&2; do sleep 2; done
    while echo "INSERT INTO numbers SELECT coalesce(max(n), 0) + 1 FROM numbers RETURNING n;"; do sleep 0.5; done |
        psql -qtA -v ON_ERROR_STOP=1'

start_vms() {
    set -- run -d --wait ready --timeout 20m --cpus 1 --disk 128M
    try blixard "$@" --name db --memory 160M -v data:/data:size=128M database /start
    try blixard "$@" --name client --memory 96M -e PGHOST=db -e PGUSER=postgres \
        -e PATH=/bin:/usr/lib/postgresql/15/bin database sh -c "$client"
    commits_go_on
    boots=$(boots)
}

boots() { for vm in db client; do blixard exec $vm cat /proc/sys/kernel/random/boot_id; done; }
node_of() { blixard inspect "$1" | jq -r '.[0].node'; }
# Prints how many commits the client has seen. They must be 1, 2, 3, and so on.
commits() { blixard logs client 2>/dev/null | awk '/^[0-9]+$/ && $0 != ++n { exit 1 } END { print n + 0 }'; }
has_commits() { seen=$(commits) && [ "$seen" -ge "$1" ]; }
commits_go_on() {
    seen=$(commits) || fail "a transaction is lost"
    soon 900 has_commits $((seen + 5))
}
assert_undisturbed() {
    commits_go_on
    is "$boots" boots
}

# The guest receives data all the time, so the host's kernel writes to its memory during the move.
move_under_load() {
    try blixard exec db sh -c 'setsid nc -l -p 9000 -e sh -c "cat >/dev/null" </dev/null >/dev/null 2>&1 &'
    try blixard exec client sh -c 'setsid sh -c "sleep 2; while head -c 64k /dev/urandom; do sleep 0.1; done |
        nc db 9000" </dev/null >/dev/null 2>&1 &'
    soon 300 has ESTABLISHED blixard exec db sh -c 'netstat -tn | grep :9000'
    second=$(node_of db)
    # The kernel's worker belongs to the VMM's process from Linux 6.4 on.
    [ "$place" = lab ] || try on "ps -eLo comm | grep vhost-"
    try blixard migrate --verify db
    try on "journalctl -q -u blixard-node | grep 'checksums are equal'"
    assert_undisturbed
    try has ESTABLISHED blixard exec db sh -c 'netstat -tn | grep :9000'
    try blixard exec client killall nc
}

is_whole() { [ "$(blixard -o json node ls | jq '[.[] | select(.status == "up" and .leased)] | length')" = 3 ]; }

maintain() {
    second=$1
    if [ "$1" = rig1 ]; then asked=rig2; else asked=rig1; fi
    step "db runs on $(node_of db), and its client on $(node_of client)"
    try blixard node drain --wait "$1"
    is "" on "pgrep -x blixard-vmm || :"
    try blixard node reboot --for 30m "$1"
    if [ "$place" = rig ]; then
        reboot_host
    else
        try on ". $tests/../nix/systemd/steps.sh
            systemctl stop \$(enabled_units) blixard-netd; \$libexec/blixard-netd --clear; conntrack -F
            systemctl start \$(enabled_units)"
    fi
    soon 900 on blixard ps
    soon 900 is_whole
    try blixard node uncordon "$1"
    assert_undisturbed
}

form_cluster
start_vms
move_under_load
for member in $members; do maintain "$member"; done
rows=$(blixard exec client psql -tAc 'SELECT count(*) FROM numbers')
[ "$rows" -ge "$seen" ] || fail "the client saw $seen commits, and the table has $rows rows"
blixard migrate --list
step "all three hosts were rebooted; the client's one connection has made $seen commits"
