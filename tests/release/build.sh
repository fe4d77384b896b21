#!/bin/sh
# Prints the folder with the programs of a release, by default the last one. It builds them from git once,
# unless no release is named and BLIXARD_RELEASE_PROGRAMS names such a folder.
#   build.sh [dfaad5a1|dc91829f|4288c88]
set -eu
if [ $# = 0 ] && [ -n "${BLIXARD_RELEASE_PROGRAMS:-}" ]; then exec realpath -e "$BLIXARD_RELEASE_PROGRAMS"; fi
programs="blixard-bundle blixard-agent blixard-init blixard-netd blixard-vmm blixard-vmm-run"
case ${1:-dfaad5a1} in
dfaad5a1)
    commit=dfaad5a183bc3b6ef714885278fcaaee4c250827
    programs="$programs blixard blixard-backup blixard-link blixard-rbd"
    ;;
dc91829f) commit=dc91829f48205a48032942d6d7b43a553c1d3926 ;;
4288c88)
    # Only its import of kernels is tested.
    commit=4288c8883382c09bf079330550fa977c681a70e1
    programs="blixard blixard-node blixard-init"
    ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
cd "$(dirname "$0")/../.."
folder=$PWD/target/releases/$commit

build() (
    git cat-file -e $commit || {
        echo "cannot find the commit $commit: run git fetch --unshallow, or set BLIXARD_RELEASE_PROGRAMS"
        exit 3
    }
    # Within this tree, cargo would also apply today's .cargo/config.toml.
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive $commit | tar -xf - -C "$source"
    # Only today's compiler is installed. The release knows neither its lints nor its options.
    cp rust-toolchain.toml "$source"
    export RUSTFLAGS=--cap-lints=warn RUSTC_WRAPPER=
    cd "$source"
    set --
    for name in $programs; do
        case $name in
        blixard) set -- "$@" -p blixard-cli ;;
        blixard-vmm-run) ;;
        *) set -- "$@" -p "$name" ;;
        esac
    done
    # An unoptimised build takes a fraction of the time.
    export CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0
    ${CARGO:-cargo} build --locked --target-dir "$folder.build" "$@"
    mkdir -p "$folder.new"
    for name in $programs; do
        strip -o "$folder.new/$name" "$folder.build/x86_64-unknown-linux-musl/debug/$name"
    done
    [ ! -e "$folder.new/blixard-bundle" ] || sh nix/link-bundle.sh "$folder.new"
    mv "$folder.new" "$folder"
    rm -rf "$folder.build"
)

[ -d "$folder" ] || build >&2
echo "$folder"
