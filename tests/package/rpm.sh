# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the caller sets `tests`
# How package.sh installs and removes the rpm package: with Debian's dnf and the commands of the manual. The
# host shares the source tree as /opt/source, and the packages of dnf as /opt/work.
. "$tests/debian-packages.sh"
. "$tests/operations/common.sh"
hosts=rig0

prepare_host() {
    install_downloaded /opt/work
    # dnf gets the answer that an operator would type.
    echo assumeyes=True >>/etc/dnf/dnf.conf
    # Hosts with rpm have this folder from their package `filesystem`.
    mkdir -p /usr/share/man/man1
    declare_installed_packages
}

# The database of rpm is empty. A package without files tells it what dpkg has installed, under the names that
# Fedora uses, and with its epochs. Debian's awk stands in for gawk.
declare_installed_packages() {
    cat >/tmp/from-dpkg.spec <<EOF
Name: from-dpkg
Version: 1
Release: 1
Summary: What dpkg has installed
License: Apache-2.0
BuildArch: noarch
Provides: /bin/sh, coreutils, e2fsprogs, findutils, gawk, grep, sed, shadow-utils, util-linux
Provides: nftables = 1:$(version_of nftables), systemd = $(version_of systemd)
%global __os_install_post %{nil}
%description
%{summary}
%files
EOF
    try rpmbuild -bb --quiet -D '_topdir /tmp/rpmbuild' -D '_rpmdir /tmp' -D '_rpmfilename from-dpkg.rpm' \
        /tmp/from-dpkg.spec
    try rpm -i /tmp/from-dpkg.rpm
}
version_of() { dpkg-query -W -f '${source:Upstream-Version}' "$1"; }

# with_dnf COMMAND [PLACEHOLDER=VALUE]...: dnf succeeds even if a script of the package has failed.
with_dnf() {
    dnf_code=0
    (documented rig0 how-to/install.md "$@") >/tmp/dnf 2>&1 || dnf_code=$?
    cat /tmp/dnf
    [ "$dnf_code" = 0 ] || fail "$1: exit code $dnf_code"
    ! grep -i -e 'scriptlet failed' -e 'error in .* scriptlet' /tmp/dnf || fail "$1: a script has failed"
}

install_package() {
    version=$(rpm -qp --queryformat '%{VERSION}' "$1") || fail "rpm cannot read $1"
    ln -sf "$1" /root/
    with_dnf 'sudo dnf install ./blixard-VERSION.x86_64.rpm' "VERSION=$version"
    is "$version" rpm -q --queryformat '%{VERSION}' blixard
}
remove_package() {
    with_dnf 'dnf remove blixard'
    refused rpm -q blixard
}
has_manual_page() { [ -s /usr/share/man/man1/blixard-run.1.gz ]; }

purge_package() {
    remove_package
    try as_written rig0 how-to/install.md userdel
}
