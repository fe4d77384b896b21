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
built=$($cargo test -p "$1" --no-run --message-format json-render-diagnostics)
# Cargo runs one test program after another, although they mostly wait. This prints an option for each.
programs() {
    printf '%s\n' "$built" | grep '"profile":{[^}]*"test":true' |
        sed -E 's/.*"kind":\["([a-z]+)"[^}]*"name":"([^"]+)".*/--\1=\2/; s/^--lib=.*/--lib --doc/'
}
# The output of each program is printed in one piece.
# shellcheck disable=SC2016,SC2086 # the inner shell expands it; $cargo may have several words
programs | xargs -r -n 1 -P 4 sh -c 'out=$("$@" 2>&1); code=$?; printf "== %s\n%s\n" "$*" "$out"; exit $code' sh \
    $cargo test -q -p "$1" || { echo "some tests of $1 have failed, see above" >&2; exit 1; }
