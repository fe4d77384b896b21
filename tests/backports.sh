#!/bin/sh
# Unpacks the newest kernel of Debian's backports into a folder. It installs nothing and does not change this
# machine's package lists.
#   backports.sh FOLDER
set -eu
folder=$(cd "$1" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
case ${BLIXARD_RIG_MIRROR:-} in http*) mirror=$BLIXARD_RIG_MIRROR ;; *) mirror=http://deb.debian.org/debian ;; esac
mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie-backports main" >"$work/list"
options="-o Dir::Etc::SourceList=$work/list -o Dir::Etc::SourceParts=/dev/null -o Dir::State::Lists=$work/lists"
options="$options -o Dir::Cache=$work/cache -o APT::Sandbox::User=root -o APT::Architecture=amd64"
# shellcheck disable=SC2086 # a list of words
{
    apt-get -qq $options update
    # Newer kernels are split into several packages, each with the version in its name.
    packages=$(apt-cache $options depends --recurse --important linux-image-amd64 | grep '^linux-[a-z]*-[0-9]')
    [ "$(cat "$folder/package" 2>/dev/null)" != "$packages" ] || exit 0
    (cd "$work" && apt-get -qq $options download $packages)
}
rm -rf "${folder:?}/boot" "${folder:?}/lib" "${folder:?}/usr"
for package in "$work"/*.deb; do dpkg-deb -x "$package" "$folder"; done
# Newer packages have the modules below /usr.
[ -e "$folder/lib" ] || ln -s usr/lib "$folder/lib"
# They also have the kernel beside the modules, and copy it to /boot when they are installed.
release=$(ls "$folder/lib/modules")
[ -e "$folder/boot/vmlinuz-$release" ] || install -D "$folder/lib/modules/$release/vmlinuz" "$folder/boot/vmlinuz-$release"
echo "$packages" >"$folder/package"
