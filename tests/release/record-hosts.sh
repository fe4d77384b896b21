#!/usr/bin/env bash
# Records clusters of several hosts for record.sh. The hosts are laid out as in tests/data/tests/data/harness,
# in namespaces of their own, so that those tests can start them again.
#   record-hosts.sh PROGRAMS STAND-IN OUTPUT-FOLDER RECORDING...
set -eEu -o pipefail
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
here=$(cd "$(dirname "$0")" && pwd)
declare -A pids
virtiofsd=/usr/libexec/virtiofsd
[ -x $virtiofsd ] || virtiofsd=/var/cache/blixard-tests/virtiofsd/virtiofsd

on() { blixard -H "unix://$PWD/$1/api.sock" "${@:2}"; }
api() { curl -sS --fail-with-body --unix-socket "$1/api.sock" "http://node/v1/$2" "${@:3}"; }
has() { api "$1" "$2" | jq -e "$3"; }
run() { blixard run -d --wait ready --pull never --memory 64M --disk 16M --name "$@" img serve; }

retry() {
    local end=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "not in time: $*" >&2; return 1; }
        sleep 0.1
    done
}

# start SERVICE HOST [OPTION]...
start() {
    local at=$PWD/$2 command
    case $1 in
    netd) command=(nsenter --net="$at/net" blixard-netd --socket "$at/run/netd.sock") ;;
    agent)
        command=(blixard-agent --state "$at/agent" --run "$at/run" --vmm /run/vmm --no-cgroup --templates 0
            --uid-base $((900000 + $2 * 10000)) --uid-count 10000 --virtiofsd "$virtiofsd"
            --shares "$PWD/shares")
        ;;
    node)
        # With this lease, nodes without agents change nothing while a test compares their answers.
        command=(blixard-node --state "$at/node" --agent "$at/run/agent.sock" --socket "$at/api.sock"
            --init "$PWD/init" --name "${node_name:-n$2}" --resolver 192.0.2.53
            --election-timeout 1000 --lease 300000)
        [ "${3:-}" = --behind-nat ] || command+=(--address "127.0.0.1:744$2")
        ;;
    krbd) command=(sh "$here/../ceph/host.sh" boot) ;;
    rbd)
        command=(sh "$here/../ceph/host.sh" run "${pids[krbd$2]}" blixard-rbd --socket "$at/run/rbd.sock"
            --run "$at/run/rbd")
        ;;
    esac
    # shellcheck disable=SC2016 # the inner shell expands it
    unshare --mount sh -ec 'mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@"' "$at/run/boot-id" \
        "${command[@]}" "${@:3}" > >(cat >>"$at/$1.log") 2>&1 &
    pids[$1$2]=$!
}

# crash PROCESS...: for example node1
crash() {
    local name
    for name; do kill -KILL "${pids[$name]}" 2>/dev/null || :; done
    for name; do
        wait "${pids[$name]}" 2>/dev/null || :
        unset "pids[$name]"
    done
}

prepare() {
    mkdir -p "$1/run"
    cat /proc/sys/kernel/random/uuid >"$1/run/boot-id"
    : >"$1/net"
    unshare --net="$1/net" sh -ec "ip link set lo up; ip link add lan type veth peer switch
        ip address add 192.0.2.$1/24 dev lan; ip link set lan up; ip link set switch up"
}

add_host() {
    prepare "$1"
    if [ -e ceph ]; then
        start krbd "$1"
        retry grep -q ready "$1/krbd.log"
        start rbd "$1"
        retry test -e "$1/run/rbd.sock"
    fi
    start netd "$1"
    start agent "$1"
    start node "$@"
    retry has "$1" health '.ready and .agent'
    retry has 1 nodes '.items[0].address == "127.0.0.1:7441"'
}

# form HOSTS
form() {
    local host
    add_host 1
    for host in $(seq 2 "$1"); do add_host "$host" --join "$(blixard -q cluster token create)"; done
    (($1 < 3)) || retry has 1 cluster '(.voters | length) == 3 and (.changing_voters | not)'
    retry has 1 nodes 'all(.items[]; .status == "up" and .room)'
    import img
}

# import IMAGE: and the kernel of tests/src/kernel.rs.
import() {
    python3 - <<'END'
with open("kernel", "wb") as kernel:
    for at, value in [(0x1F1, b"\1"), (0x1FE, b"\x55\xaa\xeb\x66HdrS\x0f\2"), (0x20E, b"\0\x10\0\1"),
                      (0x236, b"\1"), (0x1200, b"6.1.0-test (builder)"), (8191, b"\0")]:
        kernel.seek(at)
        kernel.write(value)
END
    echo 6.1.0-test >release
    tar -c kernel release | api 1 'kernels?name=default' --data-binary @-
    echo VERSION=img >version
    tar -cf image.tar --mtime=@0 version
    blixard image import image.tar --name "$1"
}

# keep_state HOST: the node's stored state will end here, and its log will have all later entries.
keep_state() {
    # A node stores its state one second after a change.
    sleep 2
    kill -STOP "${pids[node$1]}"
    cp "$1/node/raft/state.redb" "$1/earlier-state.redb"
    kill -CONT "${pids[node$1]}"
    echo "the state of n$1 ends at about entry $(api "$1" cluster | jq .applied)" >>entries.txt
}

# save PATH...: copies what a crash of all hosts leaves.
save() {
    local host
    saved_at=$(api 1 cluster | jq .applied)
    crash "${!pids[@]}"
    mkdir -p saved
    cp -a --parents "$@" saved
    for host in ?; do
        [ -e "$host/earlier-state.redb" ] || continue
        cp "$host/earlier-state.redb" "saved/$host/node/raft/state.redb"
    done
}

# The answers come from the stored data alone, so the nodes start again without agents.
restart_nodes() {
    local host
    for host; do start node "$host"; done
    retry has "$1" 'cluster?linearizable=true' .leader
}

# answer HOST [FOLDER]
answer() {
    local folder=${2:-saved}
    sleep 5
    python3 "$here/ask.py" node "$1/api.sock" >"$folder/answers.json"
    api "$1" audit >"$folder/audit.jsonl"
    # Later events are about the restart.
    api "$1" events | jq -c "select(.revision <= $saved_at)" >"$folder/events.jsonl"
    api "$1" cluster | jq -r '"the logs end at about entry \(.last_log)"' >>entries.txt
    cp entries.txt "$folder"
}

archive() {
    tar -C "$1" --sort=name --numeric-owner --sparse --hole-detection=raw --exclude='*reserve' \
        --exclude='*.sock' -cf - .
}

# Unlike gzip, xz finds what the nodes have in common.
pack() { archive saved | xz -9 >"$out/$1.tar.xz"; }

report() { python3 "$here/ask.py" agent "$1/run/agent.sock" >"$1/report.json"; }

# say VM TEXT: does for a stand-in what a VMM does with output. vmm/api/src/output.rs describes the file.
say() {
    python3 - "1/agent/vm/$(command blixard inspect "$1" | jq -r '.[0].id')/output.log" "$2" <<'END'
import struct, sys, time
text = sys.argv[2].encode() + b"\n"
with open(sys.argv[1], "r+b") as file:
    file.seek(8 << 20)
    file.write(struct.pack("<QQB3xIQ", 1, 32 + len(text), 1, len(text), time.time_ns() // 10**6) + text)
END
}

# Translates the commands of fill.sh that need Linux in the guest.
with_stand_ins() {
    case $* in
    "exec web sh "*) command blixard exec web put /data/file rows-of-data + sync && say web serving ;;
    "exec base sh "*) command blixard exec base put /file disk-of-base + sync ;;
    "run -i "*" cat") cat && command blixard "${@:1:$#-1}" exit 0 </dev/null ;;
    "job run --follow nightly")
        command blixard job run nightly
        until command blixard exec nightly-1 sync; do sleep 0.2; done
        say nightly-1 "output of the job"
        command blixard exec nightly-1 exit 0 || :
        command blixard job logs --follow nightly
        ;;
    *) command blixard "$@" ;;
    esac
}

# The files have the names that the tests of node and agent expect for each release.
one_host() {
    local node_name=rig0 count
    mkdir node agent
    add_host 1 --snapshot-after 10
    import busybox
    node_name=second add_host 2 --join "$(blixard -q cluster token create)"
    blixard node rm second
    crash {node,agent,netd}2
    for count in {1..25}; do blixard quota set --vms "$count" >/dev/null; done
    sleep 2
    crash node1
    cp 1/node/raft/state.redb node/earlier-state.redb
    start node 1
    retry blixard quota rm
    (
        # shellcheck disable=SC2317 # fill.sh calls it
        blixard() { with_stand_ins "$@"; }
        export -f blixard with_stand_ins say
        bash "$here/fill.sh"
    )
    sleep 6
    report 1
    crash agent1
    cp 1/report.json agent
    cp -a 1/agent agent/state
    # A new agent gets a whole plan, which ends the journal.
    start agent 1
    retry test ! -e 1/agent/plan-changes.jsonl
    crash agent1 node1
    cp ./*.token 1/agent/plan.json node

    restart_nodes 1
    api 1 projects/team/quota -X PUT -H 'Idempotency-Key: kept' -d '{"vms":4}' >node/kept-answer.json
    blixard quota set -p team --vms 5
    saved_at=$(api 1 cluster | jq .applied)
    answer 1 node
    crash node1
    cp -a 1/node node/state
    for folder in node agent; do archive $folder | gzip -9n >"$out/$folder.tar.gz"; done
}

level_18() {
    form 3
    keep_state 2
    bash "$here/fill-hosts.sh" first
    keep_state 3
    bash "$here/fill-hosts.sh" second
    prepare 4
    start node 4 --behind-nat --bind 127.0.0.1:7444 --join "$(blixard -q cluster token create)"
    retry api 1 nodes/n4
    crash node4
    blixard node down --force n4
    blixard cluster transfer-leader n1 || has 1 cluster '.leader == "n1"'
    retry has 1 cluster/backups .local.current
    # The node adds the last sessions to the audit log within five seconds.
    sleep 6
    for host in 1 2 3; do report $host; done
    # Only the log of n1 gets this entry.
    crash node2 node3
    if timeout 1 blixard quota set -p unagreed --vms 1; then false; fi
    save [1-3]/{node,agent,report.json} nas recovery.key operator.token
    grep -qa unagreed saved/1/node/raft/log.*
    test -s saved/1/agent/plan-changes.jsonl
    restart_nodes 2 3
    restart_nodes 1
    answer 2
    pack level-18
}

# Only an earlier release creates a cluster at level 17.
form_at_level_17() {
    mkdir 1
    tar -xf "$here/dc91829f/node.tar.gz" --no-same-owner ./state
    mv state 1/node
    form 3
}

write_at_level_17() {
    printf value | blixard secret set "$1"
    blixard network create "$1"
    run "$1" --network "$1" -e "PLAIN=text-of-$1" --secret "$1" -v "$1:/data:size=16M" --constraint "node=$2"
    blixard volume snapshot "$1" first
    blixard snapshot "$1" saved
    blixard update "$1" -l changed=yes
    blixard stop "$1"
    blixard volume restore "$1" first
    run "$1-gone"
    blixard rm -f "$1-gone"
    blixard image tag img "img:$1"
    blixard quota set -p "$1" --vms 1
}

level_17() {
    form_at_level_17
    keep_state 2
    write_at_level_17 early n2
    keep_state 3
    write_at_level_17 late n3
    sleep 6
    has 1 cluster '.feature_level == 17'
    save [1-3]/node
    restart_nodes 1 2 3
    answer 1
    pack level-17
}

raised() {
    form_at_level_17
    keep_state 1
    write_at_level_17 early n2
    keep_state 2
    # These folders keep n1 and n2 from encrypting their files, which would also store their states.
    mkdir {1,2}/node/raft/state.redb.new
    blixard cluster transfer-leader n3
    on 3 cluster raise-level
    retry has 1 cluster '.feature_level == 18'
    run newer -e PLAIN=text-of-newer --annotation needs=18 --constraint node=n3
    blixard stop newer
    blixard service create site --selector changed=yes
    sleep 6
    rmdir {1,2}/node/raft/state.redb.new
    save [1-3]/node
    restart_nodes 1 2 3
    answer 1
    pack raised
}

# begin_move VM DISK HOST: the move stays in the copy of that disk, because only its packets are so large.
begin_move() {
    local id
    id=$(api 1 "projects/default/$2" | jq -r .id)
    head -c 1M /dev/zero | tr '\0' x | dd of="$3/agent/volumes/$id.img" bs=1M seek=12 conv=notrunc status=none
    nft 'table inet hold { chain large { type filter hook input priority 0; meta length > 16000 drop; }; }'
    blixard migrate -d "$1" --to n2
    retry test -e "2/agent/volumes/$id.img"
    sleep 2
}

moves() {
    form 3
    blixard node cordon n2 n3
    run staying -v rows:/rows:size=16M
    blixard node uncordon n3
    blixard node cordon n1
    run leaving
    blixard node uncordon n1 n2
    blixard exec staying put /rows/file rows + sync
    blixard exec leaving put /file luggage + sync + put /cached memory
    blixard suspend leaving

    begin_move leaving vms/leaving 3
    # The agent of n3 cannot replace a mounted file, so it does not store the plan that follows the handover.
    for file in "$PWD"/3/agent/plan{,-more}.json; do
        nsenter --mount --target "${pids[agent3]}" mount --bind "$file" "$file"
    done
    nft delete table inet hold
    retry has 1 projects/default/vms/leaving '.node == "n2"'
    begin_move staying volumes/rows 1
    mkdir saved
    api 1 projects/default/moves >saved/moves.json
    save [1-3]/{node,agent}
    pack moves
}

# A cluster whose state has gone back in time, and which has heard only one of its hosts since.
restored() {
    form 2
    printf first | blixard secret set password
    run old --secret password --constraint node=n1
    run gone --constraint node=n1
    run away --constraint node=n2
    sleep 2
    local time
    time=$(date -u +%Y-%m-%dT%H:%M:%S.%3NZ)
    printf second | blixard secret set password
    blixard rm -f gone
    run newer -v fresh:/data:size=16M --constraint node=n1
    retry has 1 cluster/backups .local.current
    crash node1 node2
    blixard-node --state "$PWD/1/node" --restore --force-new-cluster --at "$time"
    rm -r 1/node/raft.replaced-*
    start node 1
    retry has 1 cluster/restore '(.unheard_hosts | length) == 1'
    sleep 6
    save 1/node
    restart_nodes 1
    answer 1
    pack restored
}

# A cluster that has imported the state and the VMs of another one from its target.
imported() {
    tar -xf "$out/level-18.tar.xz" ./nas ./recovery.key
    add_host 1
    # Some VMs have no backup, or need another host.
    blixard cluster restore from "$PWD/nas" --key-file recovery.key --unshare --storage local || :
    has 1 cluster/state-restore .
    sleep 6
    save 1/node
    restart_nodes 1
    answer 1
    pack imported
}

storages() {
    ip address add 192.0.2.1/32 dev lo
    sh "$here/../ceph/cluster.sh" start ceph 192.0.2.1 ssd hdd
    mount --bind ceph /etc/ceph
    form 1
    keep_state 1
    blixard storage add gone --pool hdd
    blixard storage rm gone
    blixard storage add slow --pool hdd
    blixard storage add fast --pool ssd --default
    blixard defaults set -p team --storage slow
    run db -v rows:/rows:size=16M -v logs:/logs:size=16M,storage=local
    blixard volume snapshot rows monday
    blixard stop db
    blixard volume restore rows monday
    blixard volume move logs --storage slow
    blixard volume create gone --size 16M
    blixard volume rm gone
    blixard start db
    sleep 6
    save 1/node
    restart_nodes 1
    answer 1
    pack storages
}

if [ "$1" != --inside ]; then
    for recording in "${@:4}"; do
        unshare --net --mount --pid --fork --mount-proc --kill-child \
            bash "$0" --inside "${@:1:3}" "$recording"
    done
    exit
fi
ip link set lo up
mount -t tmpfs -o size=16G,mode=755 none /run
mkdir /run/test /run/release /run/dev
mount --bind "$2" /run/release
install "$3" /run/vmm
ln -s null /run/dev/kvm
[ -e /dev/kvm ] || mount -t overlay -o lowerdir=/run/dev:/dev none /dev
printf '%s: 4194304 kB\n' MemTotal MemFree MemAvailable >/run/meminfo
mount --bind /run/meminfo /proc/meminfo
out=$4
cd /run/test
printf 'an init program' >init
# shellcheck disable=SC2046 # a list of words
unset $(compgen -e | grep -iE '^(BLIXARD|XDG)_|_proxy$' || :)
export HOME=$PWD PATH=/run/release:$PATH BLIXARD_HOST=$PWD/1/api.sock
trap '[ $? = 0 ] || tail -n 15 ?/*.log' EXIT
"${5//-/_}"
