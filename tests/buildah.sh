#!/bin/sh
# Creates target/guest-images/buildah.tar, a root file system with Debian's Buildah, unless it exists. It
# replaces Buildah's own image in the lab, which has no registry. It needs root and mmdebstrap.
set -eu
cd "$(dirname "$0")/.."
folder=target/guest-images
mkdir -p "$folder"
# Scenarios run at the same time.
exec 9<"$0"
flock 9
[ ! -e "$folder/buildah.tar" ] || exit 0
# shellcheck disable=SC2086 # the mirror is one word or none
mmdebstrap --quiet --variant=essential --format=tar --include=buildah,crun,netavark \
    --aptopt='Acquire::Languages none' --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    trixie "$folder/buildah.tar.new" ${BLIXARD_RIG_MIRROR:-}
mv "$folder/buildah.tar.new" "$folder/buildah.tar"
