#!/bin/sh
# Formats, lints and tests one crate.
#   quick.sh CRATE
set -eu
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo}
crates=$($cargo metadata --no-deps --offline --format-version 1 | grep -o '"name":"blixard-[a-z-]*","version"' | cut -d'"' -f4 | sort -u)
if ! printf '%s\n' "$crates" | grep -qx -- "${1:-}"; then
    printf 'usage: make quick CRATE=NAME, with one of these names:\n%s\n' "$crates" >&2
    exit 2
fi
$cargo fmt -p "$1"
$cargo clippy -p "$1" --all-targets -- -D warnings
# These tests run the programs in target/programs.
case $1 in blixard-lab | blixard-data-tests) sh tests/build.sh ;; esac
# These run the command line beside the bundle.
[ "$1" != blixard-bundle ] || $cargo build -p blixard-cli
sh tests/nextest.sh -p "$1" --no-tests=pass
