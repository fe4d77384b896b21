#!/bin/sh
# Runs scenarios, including the long ones.
#   scenarios.sh lab|rig [PART OF A NAME, or OPTION OF NEXTEST]...
set -eu
cd "$(dirname "$0")/.."
export BLIXARD_SCENARIOS_IN="$1" BLIXARD_TESTS_STRICT=1
shift
sh tests/prerequisites.sh rig
sh tests/build.sh --test scenarios
target/programs/blixard-rig guest-images target/guest-images
[ "$BLIXARD_SCENARIOS_IN" = lab ] || set -- --profile rig "$@"
exec sh tests/nextest.sh --workspace --test scenarios --run-ignored all "$@"
