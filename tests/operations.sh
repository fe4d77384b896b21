#!/bin/sh
# Runs the procedures of the manual as they are written, and causes the condition of each alert. It needs three
# hosts of the lab or the rig, which share these folders:
#   /opt/source   the source tree
#   /opt/images   the images of `blixard-rig guest-images`
#   /opt/work     what `operations.sh prepare` has made
#
# On this machine:
#   operations.sh places [PART[:STEP]]...          prints where they run: lab, rig or both
#   operations.sh prepare PLACE PROGRAMS FOLDER    builds the packages, and copies Prometheus
# On the first host:
#   operations.sh run [PART[:STEP]]...             runs those that belong there; all if none is named
#
# A part is a file in operations/, and a step is one of its functions. operations/steps.txt lists them. The
# part `install` creates the cluster that the others use.
set -eu
tests=$(cd "$(dirname "$0")" && pwd)

# listed [PART[:STEP]]...: prints their lines of steps.txt.
listed() {
    [ $# -gt 0 ] || set -- '[a-z]*'
    for wanted in "$@"; do
        grep "^${wanted}[: ]" "$tests/operations/steps.txt" ||
            { echo "there is no $wanted in tests/operations/steps.txt" >&2; return 2; }
    done
}

places() {
    lines=$(listed "$@")
    for place in lab rig; do
        case $lines in *" $place"*) echo $place ;; esac
    done
}

prepare() {
    programs=$(realpath "$2") out=$3/$1
    mkdir -p "$out" "$3/bin"
    if [ "$1" = lab ]; then
        ln -sf "$programs"/blixard* "$out/"
        ln -sf "$tests/../target/programs/blixard-lab-vmm" "$out/blixard-vmm"
        programs=$out
    fi
    export DPKG_DEB_COMPRESSOR_TYPE=none
    sh "$tests/../nix/package.sh" --version 1.0 --only 'deb tar' "$programs" "$out"
    [ "$1" = lab ] || sh "$tests/../nix/package.sh" --version 1.1 --only deb "$programs" "$out"
    cp -u "$(command -v prometheus)" "$3/bin/"
}

run() {
    # Steps of the rig set the clock and freeze disks, so the caller does not choose the place.
    [ -e /etc/rig/segment ] || { echo "this is no host of lab or rig: use make test-operations" >&2; exit 2; }
    if [ -e /run/systemd/container ]; then place=lab; else place=rig; fi
    lines=$(listed "$@")
    # shellcheck disable=SC2034 # the parts use `packages`
    folder=/var/tmp/operations packages=/opt/work/$place
    mkdir -p "$folder"
    cd "$folder"
    . "$tests/commands.sh"
    . "$tests/operations/common.sh"
    for this_step in $(echo "$lines" | sed -n "s/ .*$place.*//p"); do
        (
            # shellcheck disable=SC1090 # a part
            . "$tests/operations/${this_step%:*}.sh"
            step "== $this_step"
            "${this_step#*:}"
        )
    done
    step "operations: passed in the $place: ${*:-all parts}"
}

case ${1:-} in
places | prepare | run) "$@" ;;
*) sed -n 's/^#   operations/usage: operations/p' "$0" >&2; exit 2 ;;
esac
