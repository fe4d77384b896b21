#!/usr/bin/env bash
# Runs the long tests that `make test` leaves out. A failed suite does not stop the others.
#   suites.sh full|install|SUITE...
#
# tests/README.md lists the suites and the variables.
set -eu
cd "$(dirname "$0")/.."
systemd_units() {
    rig_images
    rig --cpus "$cpus" --share "$programs:/opt/blixard:ro" --share "$images:/opt/images" \
        --share "$PWD/nix/systemd:/opt/units" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/systemd.sh /opt/blixard /opt/images /opt/units
}

host_reboot() {
    rig --cpus "$cpus" --hosts 2 --share "$installed:/opt/blixard" --share "$images:/opt/images" --share "$PWD/nix/systemd:/opt/units" --share "$PWD/tests:/opt/tests" -- \
        timeout 3600 sh /opt/tests/reboot.sh /opt/blixard /opt/images /opt/units
}

first_hour() {
    rig --share "$programs:/opt/blixard" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        'export PATH=/opt/blixard:$PATH
         blixard dev --no-kernel --state /var/tmp/state --run /var/tmp/run -- \
            sh /opt/tests/first-hour.sh /opt/images docker incus compose kubectl extras'
}

# The programs are in a folder that only root can enter, as ~/.cargo/bin usually is.
cargo_install() {
    sh tests/cargo-install.sh target/cargo-install || return
    rig --cpus "$cpus" --share "$PWD/target/cargo-install/bin:/opt/installed:ro" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        'install -d -m 700 /root/.cargo && cp -r /opt/installed /root/.cargo/bin &&
         /root/.cargo/bin/blixard dev --no-kernel -- sh -ec "folder=/tmp; . /opt/tests/commands.sh; import_kernel
            try blixard image import /opt/images/busybox.tar --name busybox
            is hello blixard run --rm busybox echo hello"'
}

# Runs on this machine, with simulated agents.
real_registry() {
    sh tests/build.sh --example agent || return
    sh tests/registry.sh "$programs" "$images"
}

# Images as people build them.
build_images() { sh tests/images.sh build "$images" target/built-images; }

built_images() {
    rig --share "$programs:/opt/blixard" --share "$PWD/target/built-images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        'export PATH=/opt/blixard:$PATH
         blixard dev --no-kernel --state /var/tmp/state --run /var/tmp/run -- sh /opt/tests/images.sh run /opt/images'
}

# The other host reaches the application from outside.
web_application() {
    rig --hosts 2 --share "$programs:/opt/blixard" --share "$PWD/target/built-images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        'export PATH=/opt/blixard:$PATH
         blixard dev --no-kernel --state /var/tmp/state --run /var/tmp/run -- sh /opt/tests/web-application.sh /opt/images'
}

# The same programs as two versions of the package. OLD_PACKAGE=FILE replaces the first one.
build_packages() {
    for version in 1.0 1.1; do
        DPKG_DEB_COMPRESSOR_TYPE=none sh nix/package.sh --version $version --only deb "$installed" target/package-tests || return
    done
    if [ -n "${OLD_PACKAGE:-}" ]; then
        cp "$OLD_PACKAGE" target/package-tests/blixard_1.0_amd64.deb
    else
        skip "the upgrade from an earlier release: OLD_PACKAGE is not set"
    fi
}

debian_package() {
    rm -f target/package-tests/blixard-guest-kernel*
    DPKG_DEB_COMPRESSOR_TYPE=none sh nix/guest-kernel.sh --only deb target/package-tests || return
    mv target/package-tests/blixard-guest-kernel_*.deb target/package-tests/blixard-guest-kernel.deb || return
    rig --cpus "$cpus" --share "$PWD/target/package-tests:/opt/packages" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/package.sh /opt/packages/blixard_1.0_amd64.deb /opt/packages/blixard_1.1_amd64.deb /opt/images /opt/packages/blixard-guest-kernel.deb
}

rpm_package() {
    sh tests/prerequisites.sh package || return
    for version in 1.0 1.1; do
        RPM_PAYLOAD=w.ufdio sh nix/package.sh --version $version --only rpm "$installed" target/package-tests || return
    done
    download_packages "$bin/blixard-rig" target/dnf dnf rpm
    rig --cpus "$cpus" --share "$PWD:/opt/source" --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/dnf:/opt/dnf" --share "$images:/opt/images" -- \
        sh /opt/source/tests/package.sh /opt/packages/blixard-1.0.x86_64.rpm /opt/packages/blixard-1.1.x86_64.rpm /opt/images
}

selinux_labels() {
    sh tests/selinux.sh prepare "$bin/blixard-rig" target/selinux || return
    rig --cpus "$cpus" --share "$PWD:/opt/source" --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/selinux:/opt/selinux" -- \
        sh /opt/source/tests/selinux.sh run /opt/packages/blixard_1.1_amd64.deb /opt/selinux
}

# servers SUITE: the package and common servers on a host of this Debian release.
servers() {
    command -v apt-get >/dev/null || { skip "servers on $1: downloading packages needs apt"; return; }
    export BLIXARD_RIG_SUITE=$1
    local work=$PWD/target/servers/$1
    least=$(estimate 1200)
    "$bin/blixard-rig" guest-images --only-busybox "$work"
    sh tests/servers.sh download "$bin/blixard-rig" "$work"
    DPKG_DEB_COMPRESSOR_TYPE=none sh nix/package.sh --version 1.0 --only deb "$installed" "$work"
    rig --cpus "$cpus" --share "$work:/opt/servers:ro" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/servers.sh run /opt/servers/blixard_1.0_amd64.deb /opt/servers
}
servers_debian_13() { servers trixie; }
servers_debian_12() { servers bookworm; }

# Other programs that configure the network of a host.
neighbours() {
    sh tests/neighbours.sh download "$bin/blixard-rig" target/neighbours || return
    rig --cpus "$cpus" --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/neighbours:/opt/neighbours" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/neighbours.sh run /opt/packages/blixard_1.1_amd64.deb /opt/neighbours /opt/images
}

# Debian 12 has the oldest supported versions of systemd, firewalld and iptables.
debian_package_12() { BLIXARD_RIG_SUITE=bookworm debian_package; }
neighbours_12() { BLIXARD_RIG_SUITE=bookworm neighbours; }

