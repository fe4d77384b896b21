#!/usr/bin/env bash
# Checks the documentation of a crate with rustdoc, and compiles the crate with clippy. Any warning is an
# error. Cargo runs this for each crate of the workspace if RUSTC_WORKSPACE_WRAPPER names it, so a build also
# does these checks. `cargo clippy` and `cargo doc` would compile all dependencies once more.
#   lints.sh RUSTC ARGUMENT...
set -eu

# Runs rustdoc with the compiler's arguments, without those that name its results.
documentation() {
    shift
    before="" folder=""
    for word; do
        shift
        case $before,$word in
        --out-dir,*) folder=$word/../doc/$CARGO_PKG_NAME${CARGO_BIN_NAME:+-$CARGO_BIN_NAME} ;;
        -C,* | *,-C* | *,--out-dir | *,--emit=* | *,--json=*) ;;
        *) set -- "$@" "$word" ;;
        esac
        before=$word
    done
    rustdoc "$@" --out-dir "$folder" -Dwarnings ${CARGO_BIN_NAME:+--document-private-items -Arustdoc::private_intra_doc_links}
}

case " $* " in
# Cargo only asks for properties of the compiler.
*" -vV "* | *" --print="*) exec "$@" ;;
*" --test "* | *" --cfg test "* | *"/examples "*) ;;
*) documentation "$@" ;;
esac
exec clippy-driver "$@" -Dwarnings
