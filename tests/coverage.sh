#!/bin/sh
# Measures which lines of cluster/src and agent/src the tests execute, without the scenarios. Lines of
# tests themselves do not count. Fails if one of the two folders is below the goal.
# The crates auth, consensus, state and telemetry in cluster/ count as parts of cluster/src.
set -eu
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} goal=90 lines=target/coverage.lcov

if ! $cargo llvm-cov --version >/dev/null 2>&1; then
    echo "cargo-llvm-cov is not installed: cargo install --locked cargo-llvm-cov" >&2
    exit 3
fi
[ -n "${LLVM_COV:-}" ] || rustup component add llvm-tools
sh tests/prerequisites.sh unit
[ "$(id -u)" = 0 ] || echo "most tests of the agent need root, so its coverage will be low" >&2

# Tests kill nodes and agents. So counters are kept in mapped files (%c) instead of being written at the exit.
export RUSTFLAGS="${RUSTFLAGS:-} -Cllvm-args=-runtime-counter-relocation" LLVM_PROFILE_FILE_NAME='blixard-%2m%c.profraw'
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_RUNNER="$PWD/tests/own-network.sh"
# Tests of the agent start netd and blixard-fs.
packages="-p blixard-node -p blixard-state -p blixard-agent -p blixard-simulation -p blixard-netd"
packages="$packages -p blixard-auth -p blixard-consensus -p blixard-telemetry -p blixard-fs"
failed=0
$cargo llvm-cov clean --profraw-only
# shellcheck disable=SC2086 # a list of words
$cargo llvm-cov --no-report --no-fail-fast $packages || failed=$?
$cargo llvm-cov report --lcov --output-path "$lines"
awk -v root="$PWD/" -v goal=$goal -f tests/coverage.awk "$lines"
exit "$failed"
