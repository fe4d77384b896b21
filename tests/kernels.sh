#!/bin/sh
# Tests stock kernels with all devices, under load, through snapshot, restore and fork, in the rig
# (tests/tests/stock_kernels).
#   kernels.sh KERNEL...     of: cloud generic backports
set -eu
cd "$(dirname "$0")/.."
programs=$PWD/target/programs images=$PWD/target/guest-images backports=$PWD/target/backports
sh tests/prerequisites.sh rig
sh tests/build.sh --test stock_kernels
mkdir -p "$backports"
case " $* " in *" backports "*) sh tests/backports.sh "$backports" ;; esac
rig=$programs/blixard-rig
"$rig" guest-images "$images"
# See "XSAVE in guests" in rig/README.md.
case "$("$rig" doctor 2>&1) $(qemu-system-x86_64 --version)" in
*"accelerator: tcg"*"version 7."*) parameters=noxsave ;;
*) parameters= ;;
esac
sh tests/in-rig.sh "$rig" --timeout 14400 --share "$programs:/opt/blixard:ro" --share "$images:/opt/images" --share "$backports:/opt/backports" -- \
    "BLIXARD_STOCK_KERNELS='$*' BLIXARD_STOCK_PARAMETERS=$parameters /opt/blixard/stock_kernels --test-threads=1 --nocapture"
