#!/bin/sh
# Builds a .deb, an .rpm and a tarball from programs that are built already. The same tree and programs give
# the same bytes.
#   package.sh [--version VERSION] [--only deb|rpm|tar] FOLDER-OF-PROGRAMS FOLDER-FOR-PACKAGES
set -eu
umask 022
export LC_ALL=C TZ=UTC
source=$(cd "$(dirname "$0")/.." && pwd)
. "$source/nix/formats.sh"
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "$source/Cargo.toml")
# Package managers upgrade only to a higher version, so each commit has one of its own.
committed=$(git -C "$source" log -1 --date=format-local:%Y%m%d%H%M%S --format=%cd 2>/dev/null || :)
version=$version${committed:++$committed}
only="deb rpm tar"
while [ $# -gt 2 ]; do
    case $1 in
    --version) version=$2 ;;
    --only) only=$2 ;;
    *) break ;;
    esac
    shift 2
done
[ $# = 2 ] || usage
check_formats "$only"
mkdir -p "$2"
programs=$(cd "$1" && pwd) out=$(cd "$2" && pwd)
# All files get the time of the last commit.
: "${SOURCE_DATE_EPOCH:=$(git -C "$source" log -1 --format=%ct 2>/dev/null || echo 0)}"
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree units=$source/nix/systemd
# shellcheck source=systemd/files.sh
. "$units/files.sh"
make_tree "$programs" "$tree"
gzip -9n "$tree"/usr/share/man/man1/*
manual=$tree/usr/share/doc/blixard
mkdir -p "$manual"
cp -R --no-preserve=mode "$source/LICENSE" "$source"/docs/* "$manual/"
rm "$manual/book.toml"
# Here the pages are beside it.
sed 's,](docs/,](,g' "$source/CHANGELOG.md" >"$manual/CHANGELOG.md"
size=$(du -sk --apparent-size "$tree" | cut -f1)

deb() {
    root=$work/deb
    cp -a "$tree" "$root"
    mkdir "$root/DEBIAN" "$root/usr/share/zsh/vendor-completions"
    mv "$root/usr/share/zsh/site-functions/_blixard" "$root/usr/share/zsh/vendor-completions/"
    rmdir "$root/usr/share/zsh/site-functions"
    mv "$root/usr/share/doc/blixard/LICENSE" "$root/usr/share/doc/blixard/copyright"
    cat >"$root/DEBIAN/control" <<EOF
Package: blixard
Version: $version
Architecture: amd64
Maintainer: Blixard <blixard@localhost>
Installed-Size: $size
Depends: nftables (>= 1.0.6), e2fsprogs, passwd, systemd (>= 252), init-system-helpers (>= 1.54), util-linux
Recommends: ca-certificates, dmsetup, tzdata
Suggests: ceph-common
Section: admin
Priority: optional
Description: private microVM cloud
 Blixard runs virtual machines with kernels of their own as easily as containers,
 on one host or on a cluster of hosts. It has its own virtual machine monitor for
 KVM.
EOF
    units_enabled=$(cd "$root/usr/lib/systemd/system" && grep -l '^\[Install\]' ./* | sed 's|^./||' | tr '\n' ' ')
    for script in postinst prerm postrm; do
        {
            printf '#!/bin/sh\nset -e\n'
            cat "$units/steps.sh"
            printf '\n# The units of this package: their files are gone when it is purged.\nenabled_by_package() { echo "%s"; }\n\n' "$units_enabled"
            cat "$source/nix/debian/$script"
        } >"$root/DEBIAN/$script"
    done
    build_deb "$root" "blixard_${version}_amd64.deb"
}

rpm() {
    root=$work/rpm
    cp -a "$tree" "$root"
    mkdir -p "$root/usr/lib/systemd/system-preset"
    printf 'enable blixard-*\n' >"$root/usr/lib/systemd/system-preset/80-blixard.preset"
    same_time "$root"
    find "$root" \( -type f -o -type l \) -printf '/%P\n' \
        -o -path '*/usr/share/doc/blixard*' -printf '%%dir /%P\n' | sort |
        sed 's|^/usr/share/doc/blixard/LICENSE$|%license &|' >"$work/files"
    printf '%%dir %s\n' $libexec /usr/share/blixard /usr/share/blixard/settings /usr/share/blixard/monitoring >>"$work/files"
    # The programs that read these folders may be missing. rpm removes only folders that a package owns.
    printf '%%dir /usr/%s\n' lib/NetworkManager lib/NetworkManager/conf.d lib/firewalld lib/firewalld/zones \
        share/bash-completion share/bash-completion/completions share/fish share/fish/vendor_completions.d \
        share/zsh share/zsh/site-functions lib/firewalld/policies lib/udev lib/udev/rules.d >>"$work/files"
    build_rpm "blixard-$version.x86_64.rpm" -D "_sharedstatedir /var/lib" \
        -D "blixard_version $version" -D "blixard_tree $root" -D "blixard_files $work/files" \
        "$work/blixard.spec"
}

# A folder with everything, and install.sh, which copies it to a host.
tar_archive() {
    name=blixard-$version-x86_64
    root=$work/$name
    mkdir "$root"
    cp -a "$tree" "$root/tree"
    cp "$units/install.sh" "$units/files.sh" "$units/steps.sh" "$source/LICENSE" "$root/"
    same_time "$root"
    build_tar "$name.tar.gz" "$work" "$name"
}

for format in $only; do
    case $format in
    deb) deb ;;
    rpm)
        # rpm would read a percent sign in the functions as a macro.
        sed 's/%/%%/g' "$units/steps.sh" >"$work/steps"
        sed -e "/^%{blixard_steps}$/{r $work/steps" -e 'd}' "$source/nix/blixard.spec" >"$work/blixard.spec"
        rpm
        ;;
    tar) tar_archive ;;
    esac
done
echo "built in $out: version $version, $((size / 1024)) MiB installed" >&2
