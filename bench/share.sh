#!/bin/sh
# Reads and writes through virtio-fs with blixard-vmm and with QEMU in turns. Both get the same guest, and the
# same virtiofsd with the agent's options. Must run as root on a host whose KVM runs Linux.
#   share.sh [TURNS-PER-JOB [SECONDS-PER-TURN]]
# QEMU_USR names the /usr that has QEMU and its libraries, and VIRTIOFSD the daemon.
set -eu
here=$(dirname "$0") turns=${1:-30} seconds=${2:-1} usr=${QEMU_USR:-/usr} started=
folder=$(mktemp -d /var/tmp/bench-share-XXXXXX)
trap 'kill -KILL $started 2>/dev/null || :; rm -rf "$folder"' EXIT
# shellcheck source=samples.sh
. "$here/samples.sh"
release=$(basename /lib/modules/*cloud*)
sh "$here/io-guest.sh" "$folder" "$release"
kernel=/boot/vmlinuz-$release libraries=$usr/lib/x86_64-linux-gnu
words="console=ttyS0 quiet reboot=a panic=-1 bench=share"

ours() {
    exec blixard-vmm run --no-stdin --memory 512 --thp --kernel "$kernel" --cmdline "$words" \
        --initramfs "$folder/io-initramfs" --disk "$folder/io-root,ro" --fs "share,$socket"
}
qemu() {
    export QEMU_MODULE_DIR="$libraries/qemu"
    exec "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$usr/bin/qemu-system-x86_64" \
        -L "$usr/share/qemu" -L "$usr/share/seabios" -nodefaults -display none -serial stdio -no-reboot \
        -machine q35,accel=kvm,smm=off,memory-backend=ram -cpu host -m 512 \
        -object memory-backend-memfd,id=ram,size=512M,share=on \
        -kernel "$kernel" -initrd "$folder/io-initramfs" -append "$words" \
        -drive "if=virtio,format=raw,readonly=on,file=$folder/io-root" -chardev "socket,id=fs,path=$socket" \
        -device vhost-user-fs-pci,chardev=fs,tag=share,queue-size=1024
}

# start VMM: starts it with a daemon, in a folder of that name.
start() {
    mkdir -p "$folder/$1/share"
    # The file stays in the host's page cache, so the host's disk is not measured.
    dd if=/dev/zero of="$folder/$1/share/file" bs=1M count=128 conv=fsync 2>/dev/null
    socket=$folder/$1/socket
    "${VIRTIOFSD:-/usr/libexec/virtiofsd}" --socket-path "$socket" --shared-dir "$folder/$1/share" --cache=auto \
        --killpriv-v2 --xattrmap=:ok:all:user.:user.::unsupported:all::: --log-level=error &
    started="$started $!"
    # The child of virtiofsd serves the requests.
    until [ -S "$socket" ] && daemon=$(pgrep -P $!); do kill -0 $!; sleep 1; done
    "$1" </dev/null >"$folder/$1/console" 2>&1 &
    started="$started $daemon $!"
    echo "$! $daemon" >"$folder/$1/processes"
}

# Sets `requests` to the number of requests that the bytes of the daemon amount to.
count() {
    { read -r _ bytes_read && read -r _ bytes_written; } <"/proc/$daemon/io"
    case $job in read-*) requests=$bytes_read ;; *) requests=$bytes_written ;; esac
    case $job in *-4k) requests=$((requests >> 12)) ;; *) requests=$((requests >> 20)) ;; esac
}

# turn VMM: lets it run for a while, and sets `rate` to its requests per second.
turn() {
    read -r vmm daemon <"$folder/$1/processes"
    count && now
    before=$requests begin=$now
    kill -CONT "$vmm" && sleep "$seconds" && kill -STOP "$vmm"
    count && now
    rate=$(((requests - before) * 1000 / (now - begin)))
}

# warm_up VMM: runs it until its guest has been at the job for three turns.
warm_up() {
    busy=0
    for _ in $(seq 600); do
        turn "$1"
        if [ -e "$folder/$1/share/$job.begun" ] && [ "$rate" -gt 5 ]; then busy=$((busy + 1)); else busy=0; fi
        [ $busy -lt 3 ] || return 0
    done
    cat "$folder/$1/console"
    echo "the guest of $1 does not run the job $job" >&2
    exit 1
}

start ours
start qemu
for job in read-4k read-1m write-4k write-1m; do
    warm_up ours
    warm_up qemu
    for _ in $(seq "$turns"); do
        turn ours
        add "$job, requests per second" 0.9 0 "$rate"
        printf '%s: ours %s, ' "$job" "$rate"
        turn qemu
        add "$job, requests per second" 0.9 1 "$rate"
        echo "qemu $rate"
    done
    touch "$folder/ours/share/$job.done" "$folder/qemu/share/$job.done"
done
show
