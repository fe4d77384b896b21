#!/bin/sh
# Builds an optimised simulation of the control plane, and runs it.
#   simulate.sh --seeds 0..1000 --loss
#
# It is faster with glibc than with musl, and without the standard library's checks of pointers. Only an
# unstable option turns these off while other assertions stay on.
set -eu
cd "$(dirname "$0")/.."
export RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zub-checks=no
exec "${CARGO:-cargo}" run -p blixard-simulation --profile simulation --target x86_64-unknown-linux-gnu -- "$@"
