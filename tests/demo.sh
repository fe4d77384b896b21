#!/bin/sh
# Builds Blixard and shows the first five minutes with it: on this machine if it can run guests, else in the
# rig. Prints which, and why.
#   demo.sh [FOLDER-OF-PROGRAMS]       with a folder, nothing is built
set -eu
cd "$(dirname "$0")/.."
bin=target/x86_64-unknown-linux-musl/debug
rig=$bin/blixard-rig images=$PWD/target/guest-images
. tests/processes.sh

# These two decide where the demo runs and prepare that, while the rest is built.
${CARGO:-cargo} build --workspace --bin blixard-rig --bin blixard-vmm
why=""
state=$("$bin/blixard-vmm" probe || true)
case $state in "linux guests"*) ;; *) why="its /dev/kvm: $state" ;; esac
[ "$(id -u)" = 0 ] || why="${why:+$why; }you are not root"
[ -f /sys/fs/cgroup/cgroup.controllers ] || why="${why:+$why; }no cgroup v2 at /sys/fs/cgroup"

log=$(mktemp) preparation=""
trap 'end_processes $preparation; rm -f "$log"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
{
    sh tests/prerequisites.sh rig && "$rig" guest-images --only-busybox "$images" &&
        if [ -z "$why" ]; then sh tests/prerequisites.sh demo; else "$rig" run --cpus 1 --timeout 7200 -- true; fi
} >"$log" 2>&1 &
preparation=$!
if [ $# = 0 ]; then sh tests/build.sh --first-vm; fi
programs=$(cd "${1:-target/programs}" && pwd)
prepared=yes
wait $preparation || prepared=no
preparation=""
[ $prepared = yes ] || { cat "$log" >&2; exit 1; }

logs=$PWD/target/demo-logs
mkdir -p "$logs"
if [ -z "$why" ]; then
    echo "demo: on this machine"
    set -- sh tests/demo-host.sh "$programs" "$images" "$logs"
else
    echo "demo: in the rig (an emulated bare-metal host), because this machine cannot run Linux guests: $why"
    set -- "$rig" run --cpus 1 --timeout 7200 --share "$programs:/opt/blixard:ro" --share "$images:/opt/images" \
        --share "$PWD/tests:/opt/tests" --share "$logs:/opt/logs" -- \
        sh /opt/tests/demo-host.sh /opt/blixard /opt/images /opt/logs
fi
echo "demo: the services write their logs to target/demo-logs/services.log"
"$@"
