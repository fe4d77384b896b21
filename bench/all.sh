#!/bin/sh
# Runs all benchmarks: on this machine if its /dev/kvm runs Linux (then it also needs cgroup v2), else in the
# rig. Prints which. With FIRECRACKER=PATH (a static program) the VMM is compared with it.
# CLOUD_HYPERVISOR=PATH adds a peer for disk and network.
#   all.sh FOLDER-OF-PROGRAMS
set -eu
cd "$(dirname "$0")/.."
bin=$(cd "$1" && pwd)
images=$PWD/target/guest-images
sh tests/prerequisites.sh rig
"$bin/blixard-rig" guest-images "$images"
state=$("$bin/blixard-vmm" probe || true)
case $state in
"linux guests"* | "small guests"*)
    "$bin/blixard-bench" vmm --vmm "$bin/blixard-vmm" ${FIRECRACKER:+--peer "firecracker=$FIRECRACKER"}
    ;;
*) echo "skipped: the VMM with small guests: $state" ;;
esac
export BLIXARD_NODE_SMALL_DEFAULTS=true
inside='BLIXARD_NODE_SMALL_DEFAULTS=true /opt/blixard/blixard dev --no-kernel --state /var/tmp/bench/state --run /var/tmp/bench/run -- sh /opt/bench/inside.sh'
case $state in
"linux guests"*)
    echo "benchmarks run on this machine"
    PATH=$bin:$PATH IMAGES=$images STATE=$PWD/target/bench-state "$bin/blixard" dev --no-kernel --state "$PWD/target/bench-state" --run "$PWD/target/bench-run" -- sh bench/inside.sh
    ;;
*)
    echo "benchmarks run in the rig (emulated processor: compare ratios, not times), because this machine cannot run Linux guests: $state"
    mkdir -p target/bench target/bench/peer
    [ -z "${FIRECRACKER:-}" ] || cp -f "$FIRECRACKER" target/bench/peer/firecracker
    [ -z "${CLOUD_HYPERVISOR:-}" ] || cp -f "$CLOUD_HYPERVISOR" target/bench/peer/cloud-hypervisor
    "$bin/blixard-rig" run --timeout 7200 --share "$bin:/opt/blixard" --share "$images:/opt/images" \
        --share "$PWD/bench:/opt/bench" --share "$PWD/target/bench:/opt/out" -- \
        "export PATH=/opt/blixard:\$PATH IMAGES=/opt/images OUT=/opt/out STATE=/var/tmp/bench/state \
            ${CLOUD_HYPERVISOR:+CLOUD_HYPERVISOR=/opt/out/peer/cloud-hypervisor} \
            ${FIRECRACKER:+FIRECRACKER=/opt/out/peer/firecracker}; $inside"
    ;;
esac
