#!/bin/sh
# Backs up a volume to a folder and restores it with `blixard backup`, in turns with restic. It runs a node and
# an agent in namespaces, and needs root and /dev/kvm. It also repeats the backups of projects with 10 and 100
# VMs. RUNS=N sets the number of samples, and MIB=N the data on the volume.
#   backup.sh FOLDER-OF-PROGRAMS
set -eu
programs=$(cd "$1" && pwd) runs=${RUNS:-3} mib=${MIB:-2048}
if [ "${2:-}" != --inside ]; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    trap 'exit 130' INT TERM
    unshare --net --mount --pid --fork --mount-proc --kill-child sh "$0" "$programs" --inside "$folder"
    exit
fi
. "$(dirname "$0")/samples.sh"
folder=$3
cd "$folder"
export PATH="$programs:$PATH" BLIXARD_HOST="unix://$folder/node.sock"
export RESTIC_PASSWORD=benchmark RESTIC_REPOSITORY="$folder/restic" RESTIC_CACHE_DIR="$folder/cache"

start_services() {
    ip link set lo up
    printf '#!/bin/sh\nexec /usr/bin/time -f %%M -a -o "%s/memory" "%s/blixard-backup"\n' "$folder" "$programs" >timed
    chmod +x timed
    blixard-agent --state "$folder/agent" --run "$folder/run" --no-cgroup --templates 0 >agent.log 2>&1 &
    BLIXARD_BACKUP_PROGRAM=$folder/timed blixard-node --state "$folder/node" --agent "$folder/run/agent.sock" \
        --socket "$folder/node.sock" --name bench >node.log 2>&1 &
    for _ in $(seq 60); do
        sleep 1
        ! blixard volume create --node bench --size 16M empty >create.log 2>&1 || return 0
    done
    tail create.log agent.log node.log >&2
    return 1
}

# make_volume NAME MIB: one half of its data is random, and the other is text that can be compressed to about a
# half. The file NAME has the same disk.
make_volume() {
    mkdir files
    head -c "$(($2 / 2))M" /dev/urandom >files/data
    od -An -v -tx8 -w64 /dev/urandom | head -c "$(($2 / 2))M" >>files/data
    mkfs.ext4 -q -m 0 -T largefile -d files "$1" "$(($2 * 21 / 20 + 32))M" >/dev/null
    rm -r files
    blixard -q volume import "$1" "$1" >/dev/null
}

# measure COMMAND...: sets `seconds`, and `memory` to the most that one blixard-backup has used, in MiB.
measure() {
    sync
    echo 0 >memory
    /usr/bin/time -f %e -o seconds "$@" >/dev/null
    # The last process ends after it has sent its result.
    sleep 1
    seconds=$(cat seconds) memory=$(($(sort -n memory | tail -n 1) / 1024))
}

# Neither side's time includes creating the repository.
with_new_target() {
    target=$(mktemp -d "$folder/target-XXXXXX")
    blixard -q backup target add folder "$target" >/dev/null
    blixard -q backup create volume:empty >/dev/null
    # The node creates the repository for the cluster's state meanwhile.
    sleep 3
    "$@"
    blixard -q backup target rm folder >/dev/null
    rm -r "$target"
}

small_volume() {
    measure blixard -q backup create volume:small
    add "memory of a backup, MiB; peer: a tenth of the data" 2 1 "$memory"
}

large_volume() {
    measure blixard -q backup create volume:large
    add "first backup of $mib MiB, s" 0.5 0 "$seconds"
    add "memory of a backup, MiB; peer: a tenth of the data" 2 0 "$memory"
    measure blixard -q backup restore volume:large --as copy
    add "restore, s" 0.5 0 "$seconds"
    blixard -q volume export copy | cmp - large
    blixard -q volume rm copy >/dev/null
}

peer() {
    restic init >/dev/null
    measure restic backup large
    add "first backup of $mib MiB, s" 0.5 1 "$seconds"
    # Blixard flushes the restored disk too.
    measure sh -c 'restic restore latest --target restored && sync restored/large'
    add "restore, s" 0.5 1 "$seconds"
    rm -rf "$RESTIC_REPOSITORY" "$RESTIC_CACHE_DIR" restored
}

# make_project COUNT: the guests of these VMs end at once, and their disks stay.
make_project() {
    for number in $(seq "$1"); do
        blixard -q --project "p$1" run -d --wait ready --cold --name "v$number" --kernel bench-small \
            --network none bench-small true >/dev/null
    done
}

unchanged_projects() {
    for count in 100 10; do
        blixard -q --project "p$count" backup create project >/dev/null
        measure blixard -q --project "p$count" backup create project
        add "unchanged backup of 100 VMs, ms per VM; peer: of 10" 1 $((count == 10)) \
            "$(awk "BEGIN { print $seconds * 1000 / $count }")"
    done
}

start_services
blixard-bench --out "$folder/start" start --runs 0 --rounds 0 --network none >/dev/null
make_project 10
make_project 100
make_volume large "$mib"
make_volume small $((mib / 10))
# An import may change the file system, and both sides must get the same bytes.
blixard -q volume export large | dd of=large bs=4k conv=sparse status=none
for _ in $(seq "$runs"); do
    with_new_target small_volume
    with_new_target large_volume
    peer
    with_new_target unchanged_projects
done
restic version
show
