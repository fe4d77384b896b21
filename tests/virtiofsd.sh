#!/bin/sh
# Unpacks Debian 13's virtiofsd with its libraries, unless this machine has the program. Benchmarks compare
# with it, old releases need it, and it judges the VMM's side of vhost-user. The script needs root, and does
# not change this machine's packages or their lists.
set -eu
# Not below `target`: an old agent runs it as another user, who may not be able to enter the source tree.
folder=/var/cache/blixard-tests/virtiofsd
[ ! -x /usr/libexec/virtiofsd ] && [ ! -x $folder/virtiofsd ] || exit 0
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
case ${BLIXARD_RIG_MIRROR:-} in http*) mirror=$BLIXARD_RIG_MIRROR ;; *) mirror=http://deb.debian.org/debian ;; esac
mkdir -p "$work/lists/partial" "$work/cache/archives/partial" $folder
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$work/list"
own_apt() {
    apt-get -qq -o Dir::Etc::SourceList="$work/list" -o Dir::Etc::SourceParts=/dev/null -o Dir::Cache="$work/cache" \
        -o Dir::State::Lists="$work/lists" -o APT::Sandbox::User=root -o Acquire::Languages=none "$@"
}
own_apt update
(cd "$work" && own_apt download virtiofsd libc6 libgcc-s1 libcap-ng0 libseccomp2)
for package in "$work"/*.deb; do dpkg-deb -x "$package" $folder; done
libraries=$folder/usr/lib/x86_64-linux-gnu
printf '#!/bin/sh\nexec %s --library-path %s %s "$@"\n' \
    $libraries/ld-linux-x86-64.so.2 $libraries $folder/usr/libexec/virtiofsd >"$work/virtiofsd"
install -m 755 "$work/virtiofsd" $folder/
