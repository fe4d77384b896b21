#!/bin/sh
# Backs up a disk to a folder and restores it, in turns with restic. RUNS=N sets the number of samples, and
# MIB=N the size of the disk.
#   backup.sh PROGRAM      PROGRAM is the example `one_disk` of blixard-backup
set -eu
program=$1 runs=${RUNS:-3} mib=${MIB:-2048}
. "$(dirname "$0")/samples.sh"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
export RESTIC_PASSWORD=benchmark RESTIC_REPOSITORY="$folder/repository" RESTIC_CACHE_DIR="$folder/cache"

# One half is random, and the other is text that can be compressed to about a half.
fill() {
    head -c "$(($2 / 2))M" /dev/urandom >"$1"
    od -An -v -tx8 -w64 /dev/urandom | head -c "$(($2 / 2))M" >>"$1"
}

# measure COMMAND...: sets `seconds` and `memory`, in MiB.
measure() {
    sync
    /usr/bin/time -f '%e %M' -o "$folder/time" "$@" >/dev/null
    read -r seconds memory <"$folder/time"
    memory=$((memory / 1024))
}

# Neither side's time includes creating the repository.
begin() {
    rm -rf "$RESTIC_REPOSITORY" "$RESTIC_CACHE_DIR" "$folder/restored"
    mkdir "$RESTIC_REPOSITORY"
    "$@" >/dev/null
}

fill "$folder/disk" "$mib"
fill "$folder/small" $((mib / 10))
for _ in $(seq "$runs"); do
    begin "$program" save "$RESTIC_REPOSITORY" /dev/null
    measure "$program" save "$RESTIC_REPOSITORY" "$folder/small"
    add "memory of a backup, MiB; peer: a tenth of the disk" 2 1 "$memory"

    begin "$program" save "$RESTIC_REPOSITORY" /dev/null
    measure "$program" save "$RESTIC_REPOSITORY" "$folder/disk"
    add "first backup of $mib MiB, s" 1.1 0 "$seconds"
    add "memory of a backup, MiB; peer: a tenth of the disk" 2 0 "$memory"
    measure "$program" restore "$RESTIC_REPOSITORY" "$folder/restored"
    add "restore, s" 1.1 0 "$seconds"
    cmp "$folder/disk" "$folder/restored"

    begin restic init
    measure restic backup "$folder/disk"
    add "first backup of $mib MiB, s" 1.1 1 "$seconds"
    measure restic restore latest --target "$folder/restored"
    add "restore, s" 1.1 1 "$seconds"
done
restic version
show
