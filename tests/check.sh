#!/bin/sh
# Checks format, lints and documentation. With cargo-deny it also checks dependencies against deny.toml and
# their security advisories. tests/tests/dependencies.rs checks licences and sources without cargo-deny.
set -eu
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} lints=$PWD/tests/lints.sh

$cargo fmt --all --check
# If all builds use the wrapper, as in CI, the build of the tests is also the check.
verb=check
[ "${RUSTC_WORKSPACE_WRAPPER:-}" -ef "$lints" ] && verb=build
[ $verb = build ] || export RUSTC_WORKSPACE_WRAPPER="$lints"
$cargo $verb --workspace --lib --bins --tests --examples

# Compiling cargo-deny takes longer than these checks, so use the build of conda-forge if that is at hand.
PATH=$PATH:$PWD/target/cargo-deny/bin
if ! command -v cargo-deny >/dev/null && command -v micromamba >/dev/null; then
    timeout 120 micromamba create -q -y -p "$PWD/target/cargo-deny" -c conda-forge cargo-deny=0.19 >&2 || :
fi
if ! command -v cargo-deny >/dev/null; then
    echo "skipped: security advisories: cargo-deny is not installed; cargo install --locked cargo-deny"
    exit 0
fi
cargo deny check licenses bans sources
# The database of advisories is on another server than the packages.
if timeout 60 cargo deny fetch db >/dev/null 2>&1; then
    cargo deny check advisories
else
    echo "skipped: security advisories: their database cannot be reached"
fi
