#!/bin/sh
# Measures disk and network of guests on this host. Must run as root: it creates taps and starts an iperf3
# server.
#   io-inside.sh KERNEL RELEASE [ARGUMENTS OF blixard-bench io]
set -eu
kernel=$1 release=$2
shift 2
work=$(mktemp -d /var/tmp/bench-io-XXXXXX)
taps='' server=''
clean() {
    for tap in $taps; do ip link del "$tap" || :; done
    [ -z "$server" ] || kill "$server" || :
    rm -rf "$work"
}
trap clean EXIT
sh "$(dirname "$0")/io-guest.sh" "$work" "$release"
for number in 2 3 4 5 6 7; do
    ip tuntap add "bench$number" mode tap
    taps="$taps bench$number"
    ip address add 10.98.0.1 peer "10.98.0.$number" dev "bench$number"
    ip link set "bench$number" up
done
iperf3 -s -B 10.98.0.1 >/dev/null &
server=$!
blixard-bench --out "${OUT:-target/bench}" io --vmm "$(command -v blixard-vmm)" ${FIRECRACKER:+--peer "firecracker=$FIRECRACKER"} \
    ${CLOUD_HYPERVISOR:+--cloud-hypervisor "$CLOUD_HYPERVISOR"} --kernel "$kernel" --guest "$work" "$@"
