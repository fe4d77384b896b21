#!/bin/sh
# Builds all programs and tests. Meanwhile it gets the packages and images that the tests need, because that
# alone would leave processors idle.
#   prepare.sh [unit]      `unit` leaves out the images of the lab
set -eu
cd "$(dirname "$0")/.."
. tests/processes.sh

# shellcheck disable=SC2317 # in_background calls it
provide() {
    # Each test finds out for itself whether it has what it needs.
    sh tests/prerequisites.sh unit || :
    [ "$(id -u)" != 0 ] || sh tests/virtiofsd.sh || :
    sh tests/docker-compose.sh || :
    # This installs nextest. Later, CI would do that while the linters use the cache of micromamba.
    sh tests/nextest.sh --help >/dev/null || :
    if [ "$1" != unit ] && has_namespaces && sh tests/prerequisites.sh rig; then
        # Otherwise the first scenarios would spend their time limit on this.
        "$rig" guest-images target/guest-images
        sh tests/prerequisites.sh console browser || :
        sh tests/e2b.sh pinned || :
    fi
}

# With a test among the targets, cargo chooses the same features as for the build below.
messages=$(${CARGO:-cargo} build --workspace --message-format=json-render-diagnostics \
    --bin blixard-rig --test scenarios)
rig=$(printf '%s\n' "$messages" | sed -n 's,.*"executable":"\([^"]*/blixard-rig\)".*,\1,p')
in_background provide "${1:-}"
# A failed build waits too, because an interrupted dpkg leaves the machine's packages half installed.
code=0
sh tests/build.sh --tests || code=$?
await_background
exit "$code"
