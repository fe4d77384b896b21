#!/bin/sh
# Reads and writes through virtio-fs with blixard-vmm and with QEMU in turns. Both get the same guest, and the
# same virtiofsd with the agent's options. Must run as root on a host whose KVM runs Linux.
#   share.sh [ROUNDS [SECONDS-PER-JOB]]
# QEMU_USR names the /usr that has QEMU and its libraries, and VIRTIOFSD the daemon.
set -eu
here=$(dirname "$0") rounds=${1:-3} seconds=${2:-3} usr=${QEMU_USR:-/usr} daemon=
folder=$(mktemp -d /var/tmp/bench-share-XXXXXX)
trap '[ -z "$daemon" ] || kill "$daemon" 2>/dev/null || :; rm -rf "$folder"' EXIT
# shellcheck source=samples.sh
. "$here/samples.sh"
release=$(basename /lib/modules/*cloud*)
sh "$here/io-guest.sh" "$folder" "$release"
kernel=/boot/vmlinuz-$release socket=$folder/socket libraries=$usr/lib/x86_64-linux-gnu
words="console=ttyS0 quiet reboot=a panic=-1 bench=share seconds=$seconds"
# The file stays in the host's page cache, so the host's disk is not measured.
mkdir "$folder/share"
dd if=/dev/zero of="$folder/share/file" bs=1M count=128 conv=fsync 2>/dev/null

ours() {
    timeout 900 blixard-vmm run --no-stdin --memory 512 --thp --kernel "$kernel" --cmdline "$words" \
        --initramfs "$folder/io-initramfs" --disk "$folder/io-root,ro" --fs "share,$socket"
}
qemu() {
    export QEMU_MODULE_DIR="$libraries/qemu"
    timeout 900 "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$usr/bin/qemu-system-x86_64" \
        -L "$usr/share/qemu" -L "$usr/share/seabios" -nodefaults -display none -serial stdio -no-reboot \
        -machine q35,accel=kvm,smm=off,memory-backend=ram -cpu host -m 512 \
        -object memory-backend-memfd,id=ram,size=512M,share=on \
        -kernel "$kernel" -initrd "$folder/io-initramfs" -append "$words" \
        -drive "if=virtio,format=raw,readonly=on,file=$folder/io-root" -chardev "socket,id=fs,path=$socket" \
        -device vhost-user-fs-pci,chardev=fs,tag=share,queue-size=1024
}

# measure COLUMN VMM
measure() {
    rm -f "$socket"
    "${VIRTIOFSD:-/usr/libexec/virtiofsd}" --socket-path "$socket" --shared-dir "$folder/share" --cache=auto \
        --killpriv-v2 --xattrmap=:ok:all:user.:user.::unsupported:all::: --log-level=error &
    daemon=$!
    until [ -S "$socket" ]; do kill -0 "$daemon"; sleep 1; done
    "$2" </dev/null 2>&1 | tr -d '\r' >"$folder/console"
    grep -E '^RESULT (read|write)-[14km]+ [0-9]+$' "$folder/console" >"$folder/results" || :
    [ "$(wc -l <"$folder/results")" = 4 ] || { cat "$folder/console"; echo "$2 has no results" >&2; exit 1; }
    while read -r _ name value; do
        echo "$2 $name $value"
        add "$name, requests per second" 0.9 "$1" "$value"
    done <"$folder/results"
    wait "$daemon" || :
    daemon=
    sync
}

for round in $(seq "$rounds"); do
    if [ $((round % 2)) = 1 ]; then measure 0 ours; measure 1 qemu; else measure 1 qemu; measure 0 ours; fi
done
show
