#!/bin/sh
# Builds Blixard and shows the first five minutes with it: on this machine if it can run guests, else in the
# rig. Prints which, and why.
#   demo.sh [FOLDER-OF-PROGRAMS]       with a folder, nothing is built
set -eu
cd "$(dirname "$0")/.."
bin=target/x86_64-unknown-linux-musl/debug
rig=$bin/blixard-rig images=$PWD/target/guest-images
. tests/one-build.sh
. tests/processes.sh
# Optimising the programs would take longer than the demo runs.
export CARGO_PROFILE_DEV_OPT_LEVEL=0 BLIXARD_PROGRAMS=target/demo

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
        { [ -z "$why" ] || "$rig" run --cpus 1 --timeout 7200 -- true; }
} >"$log" 2>&1 &
preparation=$!
if [ $# = 0 ]; then sh tests/build.sh; fi
programs=$(cd "${1:-$BLIXARD_PROGRAMS}" && pwd)
prepared=yes
wait $preparation || prepared=no
preparation=""
[ $prepared = yes ] || { cat "$log" >&2; exit 1; }

# The demo starts one VM. A template would only help a second one, and its boot would slow down the first.
export BLIXARD_AGENT_TEMPLATES=0
if [ -z "$why" ]; then
    echo "demo: on this machine"
    folder=$(mktemp -d /var/tmp/blixard-demo.XXXXXX)
    trap 'rm -rf "$log" "$folder"' EXIT
    chmod 755 "$folder"
    PATH=$programs:$PATH IMAGES=$images BLIXARD_STATE=$folder/state "$programs/blixard" dev --no-kernel --state "$folder/state" --run "$folder/run" -- sh tests/demo-inside.sh
else
    echo "demo: in the rig (an emulated bare-metal host), because this machine cannot run Linux guests: $why"
    "$rig" run --cpus 1 --timeout 7200 --share "$programs:/opt/blixard:ro" --share "$images:/opt/images" \
        --share "$PWD/tests:/opt/tests" -- \
        'export PATH=/opt/blixard:$PATH IMAGES=/opt/images BLIXARD_STATE=/var/tmp/demo/state BLIXARD_AGENT_TEMPLATES=0
         blixard dev --no-kernel --state /var/tmp/demo/state --run /var/tmp/demo/run -- sh /opt/tests/demo-inside.sh'
fi
