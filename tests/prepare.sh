#!/bin/sh
# Builds all programs and tests. Meanwhile it gets the packages and images that the tests need, because that
# alone would leave processors idle.
#   prepare.sh [unit]      `unit` leaves out the images of the lab
set -eu
cd "$(dirname "$0")/.."
. tests/processes.sh
rig=target/x86_64-unknown-linux-musl/debug/blixard-rig

provide() {
    # Each test finds out for itself whether it has what it needs.
    sh tests/prerequisites.sh unit || :
    [ "$(id -u)" != 0 ] || sh tests/virtiofsd.sh || :
    sh tests/docker-compose.sh || :
    if [ "$1" != unit ] && has_namespaces && sh tests/prerequisites.sh rig; then
        # Otherwise the first scenarios would spend their time limit on this.
        $rig guest-images target/guest-images
    fi
}

# With a test among the targets, cargo chooses the same features as for the build below.
${CARGO:-cargo} build --workspace --bin blixard-rig --test scenarios
in_background provide "${1:-}"
sh tests/build.sh --tests
await_background
