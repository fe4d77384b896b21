#!/bin/sh
# Measures Docker's client with the gateway, in turns with our own commands. It runs on a host of the lab that
# has that client in /opt/docker. RUNS=N sets the number of samples, and CONTAINERS=N the length of the list.
set -eu
[ -e /etc/rig/segment ] || { echo "this runs only on a host of a lab" >&2 && exit 2; }
runs=${RUNS:-15} containers=${CONTAINERS:-1000}
cd "$(mktemp -d)"
export PATH="$PATH:/opt/docker" DOCKER_HOST="unix://$PWD/docker.sock" DOCKER_CONFIG="$PWD"
blixard docker serve --socket docker.sock >/dev/null &
gateway=$!
trap 'kill $gateway' EXIT
api() { curl -fsS -o /dev/null --unix-socket docker.sock "$@"; }
api --retry 30 --retry-delay 1 --retry-all-errors http://localhost/_ping 2>/dev/null
blixard image import -q --name bench /opt/images/busybox.tar >/dev/null

# sample FILE LINES COMMAND...: adds the microseconds of a command that must print so many lines.
sample() {
    file=$1 lines=$2 begin=$(date +%s%N)
    shift 2
    "$@" >output
    echo $((($(date +%s%N) - begin) / 1000)) >>"$file"
    [ "$(wc -l <output)" = "$lines" ] || { echo "$*: not $lines lines" >&2 && exit 1; }
}
# The first two turns make the template and warm the caches.
median() { tail -n "$runs" "$1" | sort -n | sed -n "$(((runs + 1) / 2))p"; }
# compare GOAL LINES WORDS...
compare() {
    goal=$1 count=$2
    shift 2
    for _ in $(seq $((runs + 2))); do
        for client in docker blixard; do sample "$client.$1" "$count" "$client" "$@"; done
    done
    awk -v what="$1" -v goal="$goal" -v a="$(median "docker.$1")" -v b="$(median "blixard.$1")" 'BEGIN {
        printf "%s: docker %.1f ms, blixard %.1f ms, ratio %.2f (goal %s)\n", what, a / 1000, b / 1000, a / b, goal }'
}

compare 1.15 1 run --rm --pull never bench echo hello
api -H 'Content-Type: application/json' "http://localhost/containers/create?name=bench-[1-$containers]" \
    -d '{"Image": "bench", "Cmd": ["true"], "HostConfig": {"StorageOpt": {"size": "16M"}}}' >/dev/null
compare 1.3 $((containers + 1)) ps -a
for _ in $(seq "$runs"); do sample floor 1 docker version --format '{{.Server.Os}}'; done
echo "docker version: $(($(median floor) / 1000)) ms"
