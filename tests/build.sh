#!/bin/sh
# Builds the programs for tests and the demo, and copies them to target/programs without symbols. Those are
# half of their size, and emulated disks are slow.
#   build.sh [OPTION OF CARGO]...      --tests builds the test programs too
#   build.sh --first-vm                builds only what `blixard dev` and the rig need
#
# Always selects the whole workspace: so cargo chooses the features of all packages as for the tests, and
# builds nothing twice.
set -eu
cd "$(dirname "$0")/.."
names="blixard blixard-agent blixard-fs blixard-init blixard-names blixard-netd blixard-node blixard-vmm blixard-rig"
if [ "${1:-}" = --first-vm ]; then
    shift
else
    names="$names blixard-backup blixard-link blixard-rbd blixard-lab blixard-lab-vmm blixard-vmm-run blixard-witness"
fi
for name in $names; do set -- "$@" --bin "$name"; done
messages=$(${CARGO:-cargo} build --workspace --message-format=json-render-diagnostics "$@")
mkdir -p target/programs
# Other scripts find examples and test programs in this file.
printf '%s\n' "$messages" >target/programs/built.json
printf '%s\n' "$messages" | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | while read -r program; do
    name=${program##*/}
    case $name in
    # The rig runs these test programs. Their names end with a hash.
    stock_kernels-* | guests-* | syscalls-* | thin_pool-* | mesh-*) name=${name%-*} ;;
    # The example that is a simulated agent.
    agent) ;;
    *) case " $names " in *" $name "*) ;; *) continue ;; esac ;;
    esac
    copy=target/programs/$name
    [ ! -e "$copy" ] || [ -n "$(find "$program" -newer "$copy")" ] || continue
    # The old file may be running.
    strip -o "$copy.$$" "$program"
    mv "$copy.$$" "$copy"
done
