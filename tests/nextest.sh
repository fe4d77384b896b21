#!/bin/sh
# Runs `cargo nextest run`. If cargo-nextest is missing, it is installed in target/cargo-nextest.
#   nextest.sh [ARGUMENT]...
set -eu
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} tools=$PWD/target/cargo-nextest
PATH=$PATH:$tools/bin
if ! $cargo nextest --version >/dev/null 2>&1; then
    # Compiling it takes several minutes, so use the build of conda-forge if that is at hand.
    micromamba create -q -y -p "$tools" -c conda-forge cargo-nextest 2>/dev/null ||
        (cd / && $cargo install --locked --debug --root "$tools" cargo-nextest@0.9.155)
fi
exec $cargo nextest run "$@"
