#!/usr/bin/env bash
# Checks a crate with rustdoc and clippy, and compiles it. Any warning is an error.
# Cargo runs this for each crate of the workspace if RUSTC_WORKSPACE_WRAPPER names it, so a build also
# does these checks. `cargo clippy` and `cargo doc` would compile all dependencies once more.
#   lints.sh RUSTC ARGUMENT...
set -eu

# Cargo only asks for properties of the compiler.
case " $* " in *" -vV "* | *" --print="*) exec "$@" ;; esac

# The compiler's arguments without the options for output and code generation.
inputs=() before="" folder="" source=/dev/null
for word in "${@:2}"; do
    case $before,$word in
    --out-dir,*) folder=$word/../lints/$CARGO_PKG_NAME-$CARGO_CRATE_NAME${CARGO_BIN_NAME:+-bin} ;;
    -C,* | *,-C* | *,--out-dir | *,--emit=* | *,--json=*) ;;
    *.rs) inputs+=("$word") source=$word ;;
    *) inputs+=("$word") ;;
    esac
    before=$word
done

case " $* " in
*" --test "* | *" --cfg test "* | *"/examples "*) folder+=-test ;;
*)
    rustdoc "${inputs[@]}" --out-dir "$folder" -Dwarnings \
        ${CARGO_BIN_NAME:+--document-private-items -Arustdoc::private_intra_doc_links}
    ;;
esac

# Code from clippy lacks the compiler's checks for null and misaligned pointers. Only unsafe code needs them.
if grep -qxF '#![forbid(unsafe_code)]' "$source"; then exec clippy-driver "$@" -Dwarnings; fi
clippy-driver "$1" "${inputs[@]}" --emit=metadata --out-dir "$folder" -Dwarnings
exec "$@"
