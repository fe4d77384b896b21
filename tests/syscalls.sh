#!/bin/sh
# Compares the VMM's tables of system calls (vmm/src/sandbox/filters.rs) with the calls of the suite of small
# guests, which runs under strace. A call without a row is an error, and so is a row that is never used
# and does not say when it is. Needs strace and a usable /dev/kvm.
#   syscalls.sh [FOLDER]      takes the test programs `guests` and `syscalls` from there, and builds nothing
# SKIP names a test that is not traced.
set -eu
cd "$(dirname "$0")/.."
[ -w /dev/kvm ] || { echo "KVM is missing: run tests/suites.sh system-calls, which uses the rig" >&2; exit 3; }
command -v strace >/dev/null 2>&1 || { echo "strace is missing: run tests/prerequisites.sh unit" >&2; exit 3; }
[ $# = 1 ] || sh tests/build.sh --test guests --test syscalls
programs=${1:-target/programs}
# This machine may lack vhost-net or huge pages. The rig runs the tests that need them.
unset BLIXARD_TESTS_STRICT
BLIXARD_STRACE=$(mktemp -d)
export BLIXARD_STRACE
trap 'rm -rf "$BLIXARD_STRACE" "$BLIXARD_STRACE.lock"' EXIT
# A tracer ends after its VMM and writes until then. It inherits the lock, so the second line waits for all
# tracers.
flock "$BLIXARD_STRACE.lock" "$programs/guests" --quiet ${SKIP:+--skip "$SKIP"}
flock "$BLIXARD_STRACE.lock" true
"$programs/syscalls" --quiet --ignored
