# shellcheck shell=sh
# How package.sh installs and removes the Debian package.

prepare_host() { :; }
install_package() { try dpkg -i "$1" </dev/null; }
remove_package() { try dpkg -r blixard; }
# The dpkg of this host leaves out manual pages.
has_manual_page() { dpkg-deb -c "$1" | grep '/usr/share/man/man1/blixard-run\.1\.gz$'; }

# A mount point cannot be removed, and must not keep the package installed.
purge_package() {
    mkdir /var/lib/blixard/mounted
    mount -t tmpfs none /var/lib/blixard/mounted
    step "$ dpkg -P blixard"
    dpkg -P blixard 2>/tmp/purge || fail "purge: $(cat /tmp/purge)"
    grep -q 'unmount and remove what is left in /var/lib/blixard' /tmp/purge ||
        fail "the purge is silent about what it left"
    umount /var/lib/blixard/mounted
    rmdir /var/lib/blixard/mounted /var/lib/blixard || fail "the purge left more than the mount point"
}
