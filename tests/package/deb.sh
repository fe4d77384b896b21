# shellcheck shell=sh
# How package.sh installs and removes the Debian package.

prepare_host() { :; }
install_package() { try dpkg -i "$1" </dev/null; }
remove_package() { try dpkg -r blixard; }
# The dpkg of this host leaves out manual pages.
has_manual_page() { dpkg-deb -c "$1" | grep '/usr/share/man/man1/blixard-run\.1\.gz$'; }

purge_package() {
    echo orders >/var/lib/blixard/agent/volumes/data
    step "$ dpkg -P blixard"
    dpkg -P blixard 2>/tmp/purge || fail "purge: $(cat /tmp/purge)"
    grep -q 'stay in /var/lib/blixard' /tmp/purge || fail "the purge is silent about what it left"
    is orders cat /var/lib/blixard/agent/volumes/data
    [ ! -e /etc/blixard ] || fail "the purge left the settings"
    # The commands that it has printed delete the rest.
    sed -n 's/^    //p' /tmp/purge >/tmp/rest
    try sh -e /tmp/rest
}
