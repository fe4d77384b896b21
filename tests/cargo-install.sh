#!/bin/sh
# Installs the last commit with the README's `cargo install`. It leaves out the optimisation, which would take
# most of the time.
#   cargo-install.sh FOLDER      the programs go to FOLDER/bin
set -eu
source=$(cd "$(dirname "$0")/.." && pwd)
mkdir -p "$1"
cd "$1"
commands=$(sed -n '/^export CC_x86/,/ blixard-rbd$/p' "$source/README.md")
[ -n "$commands" ] || { echo "README.md has no commands for cargo install" >&2; exit 1; }
export CARGO_INSTALL_ROOT="$PWD" CARGO_TARGET_DIR="$PWD/build" URL="file://$source"
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_STRIP=true
# Cargo assumes that sources from git never change, so it would reuse our crates from an earlier commit.
rm -rf build/*/debug/build/blixard-*
# shellcheck disable=SC2016 # the new shell expands it
sh -ec "$(echo "$commands" | sed 's/--git URL/--debug --git "$URL"/')"
