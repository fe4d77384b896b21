#!/bin/sh
# Checks that this machine has what building and testing need besides a Rust toolchain.
#
#   tests/prerequisites.sh build       a linker, TLS certificates, Rust's library for static programs
#   tests/prerequisites.sh check       the linter for shell scripts
#   tests/prerequisites.sh console     Node.js 26, to build and check the web console; it is never installed
#   tests/prerequisites.sh browser     Chromium, to test it
#   tests/prerequisites.sh demo        the programs that the demo calls if it runs on this machine
#   tests/prerequisites.sh unit        programs that tests compare ours with, or that ours call
#   tests/prerequisites.sh api         the programs that test the API against its OpenAPI document
#   tests/prerequisites.sh package     the programs that build packages, also for `make test-install`
#   tests/prerequisites.sh images      the programs with which people build and serve images
#   tests/prerequisites.sh registry    a registry server, and the programs that set it up
#   tests/prerequisites.sh postgres    the server that `postgres.sh` puts into an image
#   tests/prerequisites.sh pebble      the server for certificates that `traefik.sh` copies
#   tests/prerequisites.sh ceph        the servers and clients of Ceph, for suites
#   tests/prerequisites.sh file-system the library with which pjdfstest is built
#   tests/prerequisites.sh rig         the rig and the lab
#   tests/prerequisites.sh build rig   both
#
# Prints nothing and exits with 0 if nothing is missing. Otherwise, as root on Debian or Ubuntu, it installs
# what is missing, but never removes a package. Else it prints the packages and the command that installs them,
# and exits with 3. Exit code 2: wrong usage.
set -eu

PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin # users often lack the folders of system programs
missing=

# program NAME PACKAGE
program() {
    command -v "$1" >/dev/null 2>&1 || missing="$missing $2"
}

# file PATH PACKAGE
file() {
    [ -e "$1" ] || missing="$missing $2"
}

# Adds Rust's library for the target in .cargo/config.toml. rustup adds it by itself only if that is allowed
# (RUSTUP_AUTO_INSTALL) and it is installing this toolchain.
rust_target() {
    target=x86_64-unknown-linux-musl
    [ -d "$(rustc --print target-libdir --target $target)" ] && return
    command -v rustup >/dev/null 2>&1 || {
        echo "this Rust toolchain lacks its library for $target, and there is no rustup to add it: see https://rustup.rs" >&2
        exit 3
    }
    rustup target add $target >&2
}

# The packages of Debian and Ubuntu have an older Node.js.
node_js() {
    node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' 2>/dev/null &&
        command -v npm >/dev/null 2>&1 && return
    echo "the web console's checks and tests need Node.js 26 or newer, with npm" >&2
    echo "found: node $(node -v 2>/dev/null || echo none), npm $(npm -v 2>/dev/null || echo none)" >&2
    echo "install it from https://nodejs.org, or with: micromamba install -c conda-forge nodejs=26" >&2
    exit 3
}

# apt_install PACKAGE...
apt_install() {
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-remove --no-install-recommends \
        -o DPkg::Lock::Timeout=300 "$@" >&2
}

# Debian 12's emulator cannot be installed beside the qemu-utils of its backports, because both have one file.
# So this unpacks the emulator, and installs only what it needs and the other missing packages.
install_beside_qemu() {
    case "$missing " in *" qemu-system-x86 "*) ;; *) return 1 ;; esac
    qemu="qemu-system-x86 qemu-system-common" folder=/var/cache/blixard-tests/qemu
    # shellcheck disable=SC2086 # a list of words
    needed=$(apt-cache depends $qemu | sed -n 's/^ *Depends: \([a-z]\)/\1/p')
    # shellcheck disable=SC2046,SC2086 # lists of words
    apt_install --no-upgrade $(printf '%s\n' $missing $needed | grep -vxE 'qemu-system-(x86|common)') || return
    echo "unpacking QEMU in $folder, so that no package has to be removed" >&2
    (
        umask 022 && rm -rf $folder && mkdir -p $folder && cd $folder || exit
        # shellcheck disable=SC2086 # a list of words
        apt-get -qq -o APT::Sandbox::User=root download $qemu >&2 || exit
        for package in *.deb; do dpkg-deb -x "$package" . && rm "$package" || exit; done
        # QEMU looks for its firmware relative to its program.
        rm -r usr/share && ln -s /usr/share usr/share && ln -s /usr/lib/ipxe usr/lib/ipxe || exit
        cat >wrapper <<EOF && install -D -m 755 wrapper /usr/local/bin/qemu-system-x86_64
#!/bin/sh
# From Blixard's tests/prerequisites.sh. An installed QEMU takes precedence.
[ ! -x /usr/bin/qemu-system-x86_64 ] || exec /usr/bin/qemu-system-x86_64 "\$@"
exec $folder/usr/bin/qemu-system-x86_64 "\$@"
EOF
    )
}

# Names the missing packages and the command that installs them, and exits.
leave_to_user() {
    echo "missing packages (Debian and Ubuntu names):$missing" >&2
    echo "install them with: sudo apt-get install --no-install-recommends$missing" >&2
    exit 3
}

[ $# -gt 0 ] || { echo "usage: $0 build|check|console|browser|demo|unit|api|package|images|registry|ceph|file-system|rig..." >&2; exit 2; }
for group in "$@"; do
    case $group in
    build)
        rust_target
        program cc gcc
        # gcc alone cannot link programs that run during the build (build scripts, procedural macros).
        [ -n "$missing" ] || [ -e "$(cc -print-file-name=crt1.o)" ] || missing="$missing libc6-dev"
        case $missing in *gcc*) missing="$missing libc6-dev" ;; esac
        file /etc/ssl/certs/ca-certificates.crt ca-certificates
        program pgrep procps
        ;;
    check) program shellcheck shellcheck ;;
    console) node_js ;;
    browser) program chromium chromium ;;
    demo)
        program ip iproute2
        program nft nftables
        program busybox busybox
        ;;
    unit)
        program ip iproute2
        program nft nftables
        program iptables-nft iptables
        program ethtool ethtool
        file /usr/share/keyrings/debian-archive-keyring.gpg debian-archive-keyring
        program mkfs.ext4 e2fsprogs
        program mkfs.xfs xfsprogs
        program mkfs.btrfs btrfs-progs
        program fsck.erofs erofs-utils
        program pzstd zstd
        program xz xz-utils
        program cpio cpio
        program openssl openssl
        program strace strace
        program curl curl
        # Debian 12 has this client only with its daemon, which would change the machine's firewall.
        ! apt-cache show docker-cli >/dev/null 2>&1 || program docker docker-cli
        program docker-registry docker-registry
        program haproxy haproxy
        program nbdcopy libnbd-bin
        program nbdkit nbdkit
        file /usr/bin/nix nix-bin
        program busybox busybox
        program restic restic
        file /usr/lib/python3/dist-packages/aiosmtpd python3-aiosmtpd
        program skopeo skopeo
        program systemd-analyze systemd
        program prometheus prometheus
        # Newer distributions have a package for it.
        if apt-cache show promtool >/dev/null 2>&1; then program promtool promtool; else program promtool prometheus; fi
        ;;
    api)
        program curl curl
        program jq jq
        python3 -c 'import ensurepip' 2>/dev/null || missing="$missing python3-venv"
        ;;
    package)
        program dpkg-deb dpkg
        program rpmbuild rpm
        ;;
    images)
        program buildah buildah
        program umoci umoci
        program skopeo skopeo
        program docker-registry docker-registry
        program mmdebstrap mmdebstrap
        program sfdisk fdisk
        program qemu-img qemu-utils
        program mkfs.ext4 e2fsprogs
        ;;
    registry)
        program docker-registry docker-registry
        program skopeo skopeo
        program openssl openssl
        program ip iproute2
        program jq jq
        program perl perl-base
        ;;
    postgres)
        ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || missing="$missing postgresql"
        ;;
    pebble)
        program pebble pebble
        program openssl openssl
        ;;
    ceph)
        for name in mon mgr osd; do program ceph-$name ceph-$name; done
        program rbd ceph-common
        /usr/bin/python3 -c 'import rbd' 2>/dev/null || missing="$missing python3-rbd"
        program ip iproute2
        ;;
    file-system) file /usr/include/sys/acl.h libacl1-dev ;;
    rig)
        program qemu-system-x86_64 qemu-system-x86
        program mmdebstrap mmdebstrap
        program gpg gpg # mmdebstrap needs it to find the key of the archive
        program mkfs.ext4 e2fsprogs
        program mkfs.erofs erofs-utils
        program ip iproute2
        program ssh openssh-client
        file /usr/share/keyrings/debian-archive-keyring.gpg debian-archive-keyring
        # Without root the image is built in a namespace of sub-uids.
        [ "$(id -u)" = 0 ] || program newuidmap uidmap
        ;;
    *)
        echo "$0: unknown group '$group'; there are: build check console browser demo unit api package images registry ceph file-system rig" >&2
        exit 2
        ;;
    esac
done
[ -n "$missing" ] || exit 0

if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1; then
    echo "installing:$missing" >&2
    # A machine that had Ceph before may need its services.
    [ -e /usr/bin/ceph-crash ] && had_ceph=yes || had_ceph=
    # Update the package lists only after a failure. Old lists are its usual reason, but new ones take longer
    # than most installations.
    # shellcheck disable=SC2086 # a list of words
    apt_install $missing || { apt-get update -qq >&2 && apt_install $missing; } || install_beside_qemu ||
        leave_to_user
    # These packages start servers for everybody in the network. Tests start their own.
    case $missing in *docker-registry*) systemctl disable --now docker-registry >/dev/null 2>&1 || : ;; esac
    case $missing in *prometheus*) systemctl disable --now prometheus >/dev/null 2>&1 || : ;; esac
    case $had_ceph$missing in
    yes*) ;;
    *ceph-*)
        systemctl disable --now ceph.target ceph-crash ceph-mon.target ceph-mgr.target ceph-osd.target \
            >/dev/null 2>&1 || :
        ;;
    esac
    exit 0
fi
leave_to_user
