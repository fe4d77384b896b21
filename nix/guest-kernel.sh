#!/bin/sh
# Builds the package blixard-guest-kernel as a .deb, an .rpm and a tarball, by default from Debian's cloud
# kernel, which apt downloads. Another kernel needs its copyright file and a note where its source is.
#   guest-kernel.sh [--only deb|rpm|tar] FOLDER-FOR-PACKAGES
#   guest-kernel.sh [--only deb|rpm|tar] --kernel FILE --modules DIR --copyright FILE --source TEXT
#                   FOLDER-FOR-PACKAGES
set -eu
umask 022
export LC_ALL=C TZ=UTC
here=$(cd "$(dirname "$0")" && pwd)
name=blixard-guest-kernel
. "$here/formats.sh"
only="deb rpm tar" kernel='' modules='' copyright='' source=''
while [ $# -gt 2 ]; do
    case $1 in
    --only) only=$2 ;;
    --kernel) kernel=$2 ;;
    --modules) modules=$2 ;;
    --copyright) copyright=$2 ;;
    --source) source=$2 ;;
    *) usage ;;
    esac
    shift 2
done
[ $# = 1 ] || usage
case $1 in -*) usage ;; esac
check_formats "$only"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

if [ -z "$kernel$modules$copyright$source" ]; then
    package=$(apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/.*Depends: //p' | grep -m 1 '^linux-image-') ||
        fail 3 "apt does not know Debian's cloud kernel; run apt-get update on Debian, or name a kernel with --kernel"
    (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download "$package")
    dpkg-deb -x "$work"/*.deb "$work/debian"
    release=${package#linux-image-}
    kernel=$work/debian/boot/vmlinuz-$release copyright=$work/debian/usr/share/doc/$package/copyright
    modules=$work/debian/lib/modules/$release
    # Newer packages have the modules below /usr.
    [ -d "$modules" ] || modules=$work/debian/usr/lib/modules/$release
    version=$(dpkg-deb -f "$work"/*.deb Version)
    source="Debian's source package linux $version: https://snapshot.debian.org/package/linux/$version/"
else
    if [ -z "$kernel" ] || [ -z "$modules" ] || [ -z "$copyright" ] || [ -z "$source" ]; then usage; fi
    release=$(basename "$modules") version=$(basename "$modules")
fi
case $release in [!0-9]* | *[!0-9A-Za-z.+_~-]*) fail 2 "$modules is not named after a kernel version" ;; esac
[ -f "$kernel" ] || fail 3 "there is no kernel at $kernel"
[ -f "$copyright" ] || fail 3 "there is no copyright file at $copyright"
[ -f "$modules/modules.builtin" ] || fail 3 "$modules is not a folder of modules: it has no modules.builtin"
# rpm allows no hyphen in a version, and dpkg no underscore.
version=$(printf %s "$version" | tr _- ..)
mkdir -p "$1"
out=$(cd "$1" && pwd)
: "${SOURCE_DATE_EPOCH:=$(stat -L -c %Y "$kernel")}"
export SOURCE_DATE_EPOCH

# The kernel has a root of its own, where neither a boot loader nor the host's modprobe finds it.
# cluster/cli/base/src/remote/kernels.rs reads these paths.
tree=$work/tree home=usr/lib/$name doc=usr/share/doc/$name
mkdir -p "$tree/$home/boot" "$tree/$home/lib/modules/$release" "$tree/$doc"
echo "$release" >"$tree/$home/release"
cp "$kernel" "$tree/$home/boot/vmlinuz-$release"
for entry in "$modules"/*; do
    case ${entry##*/} in
    # Links to source trees, and a second copy of the kernel.
    build | source | vmlinuz) ;;
    *) cp -RL "$entry" "$tree/$home/lib/modules/$release/" ;;
    esac
done
cp "$copyright" "$tree/$doc/copyright"
# The GPL asks for its text beside the program, and Debian's copyright files only refer to it.
cp "${GPL_TEXT:-/usr/share/common-licenses/GPL-2}" "$tree/$doc/GPL-2" ||
    fail 3 "name a file with the text of the GPL, version 2, in the variable GPL_TEXT"
cat >"$tree/$doc/SOURCE" <<EOF
This package contains Linux $release and its modules, unchanged.
They are under the GNU General Public License, version 2. See the files copyright and GPL-2.

Source: $source
EOF
# The node imports as a user without privileges, and some distributions let only root read a kernel.
chmod -R u=rwX,go=rX "$tree"
size=$(du -sk --apparent-size "$tree" | cut -f1)
same_time "$tree"

# An installation must not fail because no node runs. The administrator's context may name another cluster.
import='if ! command -v blixard >/dev/null ||
    ! timeout 900 blixard -H unix:///run/blixard/node.sock kernel import </dev/null; then
    echo "blixard-guest-kernel: when Blixard runs, make this kernel the default with: sudo blixard kernel import" >&2
fi'

deb() {
    root=$work/deb
    cp -al "$tree" "$root"
    mkdir "$root/DEBIAN"
    cat >"$root/DEBIAN/control" <<EOF
Package: $name
Version: $version
Architecture: amd64
Maintainer: Blixard <blixard@localhost>
Installed-Size: $size
Recommends: blixard
Section: kernel
Priority: optional
Description: default kernel for the VMs of Blixard
 Linux $release with its modules, for hosts whose own kernel does not suit
 VMs. The host does not boot it.
EOF
    # shellcheck disable=SC2016 # the written script expands it
    printf '#!/bin/sh\nset -e\n[ "$1" = configure ] || exit 0\n%s\n' "$import" >"$root/DEBIAN/postinst"
    build_deb "$root" "${name}_${version}_amd64.deb"
}

rpm() {
    { cat "$here/$name.spec"; printf '\n%%posttrans\n%s\n' "$import"; } >"$work/$name.spec"
    build_rpm "$name-$version.x86_64.rpm" -D "kernel_version $version" -D "kernel_tree $tree" "$work/$name.spec"
}

# It has no entries for /usr and its usual folders, so that unpacking it in / does not change them.
tar_archive() { build_tar "$name-$version-x86_64.tar.gz" "$tree" "$home" "$doc"; }

for format in $only; do
    case $format in
    deb) deb ;;
    rpm) rpm ;;
    tar) tar_archive ;;
    esac
done
echo "built in $out: $name $version, $((size / 1024)) MiB installed" >&2
