#!/bin/sh
# Builds the programs for tests and the demo, and copies them to target/programs (or $BLIXARD_PROGRAMS)
# without symbols and debug information. Those are most of their size, and emulated disks are slow.
#   build.sh [OPTION OF CARGO]...      --tests builds the test programs too
#
# Always builds the whole workspace: so cargo chooses the features of all packages as `cargo test --workspace`
# does, and builds nothing twice.
set -eu
cd "$(dirname "$0")/.."
programs=${BLIXARD_PROGRAMS:-target/programs}
built=$programs/built.json
mkdir -p "$programs"
# Only the tests need the simulation.
case " $* " in *" --tests "*) set -- "$@" --bin simulate ;; esac
# shellcheck disable=SC2046 # a list of words
${CARGO:-cargo} build --workspace --message-format=json-render-diagnostics "$@" \
    $(printf -- '--bin %s ' blixard blixard-agent blixard-init blixard-names blixard-netd blixard-node blixard-rig blixard-vmm blixard-vmm-run) >"$built.new"
mv "$built.new" "$built"
sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' "$built" | while read -r program; do
    name=${program##*/}
    case $name in
    # The name of a test program ends with a hash.
    whole_system-* | three_hosts-* | stock_kernels-* | guests-* | thin_pool-* | agent_lifecycle-*) name=${name%-*} ;;
    blixard | blixard-agent | blixard-init | blixard-names | blixard-netd | blixard-node | blixard-vmm | blixard-vmm-run) ;;
    *) continue ;;
    esac
    [ "$programs/$name" -nt "$program" ] || strip -o "$programs/$name" "$program"
done
