#!/bin/sh
# Prints the folder with the programs of the last release. It builds them from git once, unless
# BLIXARD_RELEASE_PROGRAMS names such a folder.
set -eu
commit=dc91829f48205a48032942d6d7b43a553c1d3926
if [ -n "${BLIXARD_RELEASE_PROGRAMS:-}" ]; then exec realpath -e "$BLIXARD_RELEASE_PROGRAMS"; fi
cd "$(dirname "$0")/../.."
programs=$PWD/target/releases/$commit

build() (
    git cat-file -e $commit || {
        echo "cannot find the commit $commit: run git fetch --unshallow, or set BLIXARD_RELEASE_PROGRAMS"
        exit 3
    }
    # Within this tree, cargo would also apply today's .cargo/config.toml.
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive $commit | tar -xf - -C "$source"
    cd "$source"
    names="blixard-bundle blixard-agent blixard-init blixard-netd blixard-vmm"
    for name in $names; do set -- "$@" -p "$name"; done
    # An unoptimised build takes a fraction of the time.
    export CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0
    ${CARGO:-cargo} build --locked --target-dir "$programs.build" "$@"
    mkdir -p "$programs.new"
    for name in $names blixard-vmm-run; do
        strip -o "$programs.new/$name" "$programs.build/x86_64-unknown-linux-musl/debug/$name"
    done
    sh nix/link-bundle.sh "$programs.new"
    mv "$programs.new" "$programs"
    rm -rf "$programs.build"
)

[ -d "$programs" ] || build >&2
echo "$programs"
