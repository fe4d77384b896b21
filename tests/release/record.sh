#!/usr/bin/env bash
# Lets the programs of the last release store data, and saves it with their answers. README.md has the files.
#   record.sh hosts|pool|snapshots NAME-OF-THE-RELEASE
set -eu -o pipefail
here=$(cd "$(dirname "$0")" && pwd)

retry() { timeout 120 bash -c "until $1; do sleep 0.5; done" >/dev/null 2>&1; }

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

# The test program looks for the VMM where it was built. This needs KVM.
record_snapshots() {
    for name in blixard-vmm blixard-vmm-run; do
        mount --bind "$1/$name" "target/x86_64-unknown-linux-musl/debug/$name"
    done
    BLIXARD_GOLDEN_NAME=$2 target/programs/guests --ignored --exact golden::write_golden
}

main() {
    cd "$here/../.."
    release=$(sh "$here/build.sh")
    sh tests/build.sh --test data --test guests
    mkdir -p "$here/$2"
    case $1 in
    hosts)
        sh tests/prerequisites.sh ceph
        sh tests/virtiofsd.sh
        stand_in=$(jq -r 'select(.target.name == "data").executable' target/programs/built.json)
        bash "$here/record-hosts.sh" "$release" "$stand_in" "$here/$2" \
            one-host level-18 level-17 raised moves restored imported storages
        ;;
    pool)
        target/programs/blixard-rig run --cpus 1 --share "$here/$2:/opt/out" --share "$PWD:/opt/source:ro" \
            --share "$release:/opt/release:ro" -- \
            "cd /root; bash /opt/source/tests/release/record.sh --on-rig-host"
        ;;
    snapshots) unshare --mount bash "$here/record.sh" --with-own-mounts "$release" "$2" ;;
    esac
}

case $#:${1:-} in
2:hosts | 2:pool | 2:snapshots) main "$@" ;;
1:--on-rig-host)
    [ -e /etc/rig/segment ]
    record_pool
    ;;
3:--with-own-mounts) record_snapshots "$2" "$3" ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
