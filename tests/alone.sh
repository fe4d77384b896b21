#!/bin/sh
# Checks that each package of the README's `cargo install` compiles alone. In the workspace, a crate also gets
# the features of a library that only other crates ask for.
set -eu
cd "$(dirname "$0")/.."
packages=$(sed -n '/^cargo install /,/[^\\]$/p' README.md | grep -oE 'blixard-[a-z-]+') ||
    { echo "README.md names no packages for cargo install" >&2; exit 1; }
# In a folder of its own, it blocks no other build.
export CARGO_TARGET_DIR=target/alone
# The linter has checked many libraries with the same features, and has built their macros and C code.
libraries=x86_64-unknown-linux-musl/debug/build
if [ ! -d target/alone ] && [ -d target/$libraries ]; then
    mkdir target/alone
    tar -C target --format=posix --exclude='blixard-*' -c debug/build --exclude='*.rlib' $libraries |
        tar -C target/alone -x
fi
for package in $packages; do
    ${CARGO:-cargo} check --quiet --locked -p "$package" || { echo "$package does not compile alone" >&2; exit 1; }
    echo "$package compiles alone"
done
