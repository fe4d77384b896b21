#!/bin/sh
# Copies a sparse file between two network namespaces with the node's NBD code, in turns with nbdcopy and
# nbdkit. It needs root. RUNS=N sets the number of samples, MIB=N the data in the file, and RATE the limit of
# the second link, as tc writes it. TMPDIR must be on a disk.
#   move-disk.sh EXAMPLE-NBD
set -eu
[ -x "${1:-}" ] || { echo "usage: move-disk.sh EXAMPLE-NBD" >&2; exit 2; }
nbd=$(realpath "$1") runs=${RUNS:-5} mib=${MIB:-1024} rate=${RATE:-1gbit} target=192.0.2.2
if [ "${2:-}" != --inside ]; then
    folder=$(mktemp -d "${TMPDIR:-/var/tmp}/bench-move-disk.XXXXXX")
    trap 'rm -rf "$folder"' EXIT
    trap 'exit 130' INT TERM
    unshare --net --mount --pid --fork --mount-proc --kill-child sh "$0" "$nbd" --inside "$folder"
    exit
fi
. "$(dirname "$0")/samples.sh"
folder=$3
cd "$folder"

fail() { echo "$*" >&2; exit 1; }

make_link() {
    # The name of the target's namespace must not appear on the host.
    mount -t tmpfs run /run
    ip netns add target
    ip link add near type veth peer name far netns target
    ip address add 192.0.2.1/24 dev near
    ip -n target address add "$target/24" dev far
    ip link set near up
    ip -n target link set far up
}

# Each 4 MiB of random data are followed by a hole of 12 MiB.
make_original() {
    truncate -s "$((mib * 4))M" original
    for piece in $(seq 0 $((mib / 4 - 1))); do
        dd if=/dev/urandom of=original bs=4M count=1 seek=$((piece * 4)) iflag=fullblock conv=notrunc status=none
    done
}

# Both servers reopen the file for each connection.
start_servers() {
    truncate -r original copy
    ip netns exec target "$nbd" serve "$target:10809" copy &
    ip netns exec target nbdkit --foreground --ipaddr "$target" --port 10810 file "$folder/copy" &
    for _ in $(seq 30); do
        sleep 1
        [ "$(ip netns exec target ss -Hltn | wc -l)" != 2 ] || return 0
    done
    fail "a server does not listen"
}

ours() { "$nbd" send "$target:10809" original >/dev/null; }
# Our client also knows that the target is blank.
peer() { nbdcopy --flush --destination-is-zero original "nbd://$target:10810"; }

# measure ROW COLUMN FUNCTION: our client evicts what it has read, so both begin with nothing in the cache.
measure() {
    rm copy
    truncate -r original copy
    sync -f original
    dd if=original iflag=nocache count=0 status=none
    [ "$(fincore -nbr -o RES original)" = 0 ] || fail "the file stays in the page cache: set TMPDIR to a disk"
    now
    begin=$now
    "$3"
    now
    echo "$1: $3 $((now - begin))"
    cmp original copy || fail "the copy of $3 differs"
    [ "$(du -m copy | cut -f 1)" -le $((mib * 11 / 10 + 1)) ] || fail "the copy of $3 has lost holes"
    add "$1" 1.2 "$2" $((now - begin))
}

turns() {
    for _ in $(seq "$runs"); do
        measure "copy of $mib MiB, $1, ms" 0 ours
        measure "copy of $mib MiB, $1, ms" 1 peer
    done
}

nbdcopy --version
nbdkit --version
make_link
make_original
start_servers
turns unlimited
tc qdisc add dev near root tbf rate "$rate" burst 1mb latency 20ms
turns "$rate"
show
