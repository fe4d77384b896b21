# shellcheck shell=sh
# Functions that install Debian packages on a host of the rig or the lab, which cannot download them. To be
# sourced.

# download_packages RIG FOLDER PACKAGE...: on this machine. It needs apt.
download_packages() {
    out=$(realpath -m "$2")
    mkdir -p "$out/var/lib/apt/lists/partial" "$out/var/cache/apt/archives/partial"
    # With its sources and its list of packages, apt chooses what a host of the rig lacks.
    rm -rf "${out:?}/etc"
    if [ "$(id -u)" = 0 ]; then
        host_files=$("$1" unpack) && tar -C "$host_files" -c etc/apt var/lib/dpkg/status
    else
        "$1" run --cpus 1 -- tar -C / -c etc/apt var/lib/dpkg/status
    fi | tar -C "$out" -x
    shift 2
    own_apt update
    own_apt autoclean
    own_apt --yes --download-only install "$@"
}
own_apt() {
    apt-get -qq -o Dir="$out" -o Dir::State::status="$out/var/lib/dpkg/status" \
        -o APT::Install-Recommends=false "$@"
}

# install_downloaded FOLDER: on the host, after commands.sh. The packages' services do not start.
install_downloaded() {
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
    step "$ dpkg -i $1/var/cache/apt/archives/*.deb"
    DEBIAN_FRONTEND=noninteractive dpkg -i "$1"/var/cache/apt/archives/*.deb </dev/null \
        >/tmp/installed 2>&1 || fail "the packages cannot be installed: $(tail -n 50 /tmp/installed)"
    rm /usr/sbin/policy-rc.d
    systemctl daemon-reload
}
