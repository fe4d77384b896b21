#!/usr/bin/env bash
# Lets the programs of the last release store data, and saves it with their answers. README.md has the files.
#   record.sh lab|rig NAME-OF-THE-RELEASE
set -eu -o pipefail
here=$(cd "$(dirname "$0")" && pwd)

api() { curl -sS --fail-with-body --unix-socket /run/blixard/node.sock "http://node$1" "${@:2}"; }
retry() { timeout 120 bash -c "until $1; do sleep 0.5; done" >/dev/null 2>&1; }

# pack NAME: archives the folder with this name.
pack() {
    tar -C "$1" --sort=name --owner=0 --group=0 --numeric-owner --sparse --hole-detection=raw \
        --exclude='*reserve' --exclude=lock -cf - . | gzip -9n >"/opt/out/$1.tar.gz"
}

# The node stops before the resources are created, so that tests can replay their commands from the log.
begin_cluster() {
    sh "$here/unpack.sh"
    systemctl set-environment BLIXARD_AGENT_TEMPLATES=0 BLIXARD_NODE_SNAPSHOT_AFTER=10
    /opt/blixard/blixard-lab --role=operator
    # A test's node must find no address outside of its machine.
    blixard cluster init --address 127.0.0.2:7440
    install -d -o blixard /var/tmp/second
    systemd-run --unit second --uid blixard /usr/libexec/blixard/blixard-node --name second \
        --state /var/tmp/second --socket /var/tmp/second/api --agent /var/tmp/second/none \
        --address 127.0.0.3:7440 --join "$(blixard cluster token create)"
    retry 'blixard -H unix:///var/tmp/second/api node show second'
    blixard node rm second
    systemctl stop second || :
    for count in {1..25}; do blixard quota set --vms "$count" >/dev/null; done
    systemctl stop blixard-node
    cp /var/lib/blixard/node/raft/state.redb node/earlier-state.redb
    systemctl unset-environment BLIXARD_NODE_SNAPSHOT_AFTER
    systemctl start blixard-node
    retry 'blixard quota rm'
}

# The copy of a stopped process's folder is what a crash would leave.
save_state() {
    systemctl kill --kill-whom=main --signal=STOP "blixard-$1"
    cp -a "/var/lib/blixard/$1" "$1/state"
    systemctl kill --kill-whom=main --signal=CONT "blixard-$1"
    # Linux and busybox are too large for the source tree.
    find "$1/state/blobs" -type f -size +64k -delete
}

save_agent() {
    setpriv --reuid blixard python3 - agent <"$here/ask.py" >agent/report.json
    save_state agent
    systemctl stop blixard-agent
    # The lab's VMM has written these. The agent does not read them, and the real VMM could not.
    find agent/state/snapshots -type f \( -name memory -o -name state \) -exec fallocate -p -l 1G {} \;
    # A guest's kernel prints the name of the processor.
    find agent/state/vm -name console.log -exec truncate -s 0 {} +
    pack agent
}

save_node() {
    # The answers must come from the stored data alone, so the node starts again without an agent.
    systemctl mask --runtime blixard-agent
    systemctl restart blixard-node
    retry 'blixard token ls'
    api /v1/projects/team/quota -X PUT -H 'Idempotency-Key: kept' -d '{"vms":4}' >node/kept-answer.json
    blixard quota set -p team --vms 5
    # The node stores its state one second after a change.
    sleep 3
    blixard audit --verify
    python3 "$here/ask.py" node >node/answers.json
    api /v1/audit >node/audit.jsonl
    api /v1/events >node/events.jsonl
    cp ./*.token agent/state/plan.json node
    save_state node
    pack node
}

on_lab_host() {
    mkdir node agent
    begin_cluster
    bash "$here/fill.sh"
    # The node adds the last sessions to the audit log within five seconds.
    sleep 6
    save_agent
    save_node
}

# The pool's disk grows once, which gives the index a second part.
record_pool() {
    mkdir -p pool /run/blixard
    truncate -s 300M disk
    device=$(losetup --find --show disk)
    systemd-run --unit agent /opt/release/blixard-agent --no-cgroup --pool "$device"
    systemd-run --unit node /opt/release/blixard-node
    PATH=/opt/release:$PATH
    retry "blixard node ls -o json | jq -e '[.. | .room? | objects] != []'"
    mkfs.ext4 -q -b 4096 content 16M
    for name in gone data; do blixard volume import $name content --size 16M --node rig0; done
    retry 'blixard volume snapshot data monday'
    blixard volume clone data copy
    systemctl stop agent
    truncate -s 2G disk
    losetup --set-capacity "$device"
    systemd-run --unit grown /opt/release/blixard-agent --no-cgroup --pool "$device"
    retry "[ \$(dmsetup table | grep -c -- -data:) = 2 ]"
    blixard volume grow copy 32M
    blixard volume rm gone
    retry "python3 $here/ask.py agent | jq -e '[.volumes[].size_bytes / 1048576] | sort == [16, 16, 32]'"
    python3 "$here/ask.py" agent >pool/report.json
    systemctl stop node grown
    dmsetup table >pool/devices.txt
    # The rest of the disk belongs to the kernel.
    head -c 8M "$device" >pool/disk
    truncate -s 2G pool/disk
    tar -C pool --sort=name --numeric-owner --sparse -czf /opt/out/pool.tar.gz .
}

# record_snapshots TREE NAME: the test program looks for the VMM and for its folder where it was built.
record_snapshots() {
    mkdir -p "$1/target/x86_64-unknown-linux-musl/debug" "$1/vmm/tests"
    cp /opt/release/blixard-vmm* "$1/target/x86_64-unknown-linux-musl/debug"
    ln -s /opt/golden "$1/vmm/tests/golden"
    BLIXARD_GOLDEN_NAME=$2 /opt/source/target/programs/guests --ignored --exact golden::write_golden
}

main() {
    cd "$here/../.."
    release=$(sh "$here/build.sh")
    sh tests/build.sh --test guests
    mkdir -p "$here/$2"
    shares=(--share "$here/$2:/opt/out" --share "$release:/opt/release:ro")
    self="cd /root; bash /opt/source/tests/release/record.sh"
    case $1 in
    # The released netd does not work with the nft of Debian 13.
    lab) BLIXARD_RIG_SUITE=bookworm target/programs/blixard-lab --stage unpacked "${shares[@]}" -- "$self --on-lab-host" ;;
    rig)
        target/programs/blixard-rig run --cpus 1 "${shares[@]}" --share "$PWD:/opt/source:ro" \
            --share "$PWD/vmm/tests/golden:/opt/golden" -- "$self --on-rig-host ${PWD@Q} ${2@Q}"
        ;;
    esac
}

case $#:${1:-} in
2:lab | 2:rig) main "$@" ;;
1:--on-lab-host) on_lab_host ;;
3:--on-rig-host)
    [ -e /etc/rig/segment ]
    record_snapshots "$2" "$3"
    record_pool
    ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
