#!/bin/sh
# Runs all tests, the most valuable tier first. A tier that cannot run here, or not in the time that is left,
# is skipped with one line that gives the reason. `install` and `operations` run only if they are named.
#   all.sh [unit|rig|hosts|install|operations] [FILTER]
set -eu
cd "$(dirname "$0")/.."
. tests/tiers.sh
. tests/debian-packages.sh
only=${1:-all} filter=${2:-}
cargo=${CARGO:-cargo}
bin=$PWD/target/x86_64-unknown-linux-musl/debug
programs=$PWD/target/programs images=$PWD/target/guest-images
simulation="" simulated=""

runs() { [ "$only" = all ] || [ "$only" = "$1" ]; }
wanted() { case " ${filter:-$1} " in *" $1 "*) ;; *) return 1 ;; esac; }

# The simulation only needs processors. Emulated hosts leave some of them idle, so it runs beside them.
begin_simulation() {
    simulated=$(mktemp) simulation_seconds=$(($(left) - 300))
    [ "$simulation_seconds" -gt 0 ] || simulation_seconds=1
    # --loss changes at most half of the seeds. The others run exactly as without it.
    nice -n 19 timeout "$simulation_seconds" "$bin/simulate" --seeds "0..${SEEDS:-100}" --loss \
        >"$simulated" 2>&1 &
    simulation=$!
    trap '[ -z "$simulation" ] || kill "$simulation" 2>/dev/null; rm -f "$simulated"' EXIT
    # Background processes do not receive these signals. Without these traps the shell would end without the
    # one above.
    trap 'exit 130' INT
    trap 'exit 143' TERM
}

# signal_simulation SIGNAL: sends it to the child of `timeout`, which may have ended.
signal_simulation() {
    for child in $(pgrep -P "${simulation:-0}" -x simulate || true); do kill -s "$1" "$child" || true; done
}

end_simulation() {
    code=0
    wait "$simulation" || code=$?
    simulation=""
    cat "$simulated"
    if [ "$code" = 124 ] && ! grep -q '^seed ' "$simulated"; then
        skip "some of ${SEEDS:-100} seeds of the simulation: no time was left"
        return
    fi
    return "$code"
}

# This test has hardly enough cache and memory for itself. So the simulation pauses meanwhile, although it has
# the lowest priority.
stock_kernel() {
    signal_simulation STOP
    kernel_code=0
    sh tests/kernels.sh cloud || kernel_code=$?
    signal_simulation CONT
    return "$kernel_code"
}

unit_tests() { $cargo test --workspace --no-fail-fast; }

api_tests() {
    if reason=$(sh tests/prerequisites.sh api 2>&1 && sh tests/api.sh --tools 2>&1); then
        # With a fixed seed, a failure comes from a change of the code. `make test-api` takes a new one.
        FUZZ_SEED=1 FUZZ_SECONDS=${FUZZ_SECONDS:-45} sh tests/api.sh
    else
        skip "a generated client and schemathesis: $(printf '%s' "$reason" | tail -n 2 | tr '\n' ' ')"
    fi
}

rig() { sh tests/in-rig.sh "$bin/blixard-rig" --timeout "$(left)" "$@"; }

whole_system() {
    # The program begins no further test after this time.
    seconds=$(left)
    [ -z "${BLIXARD_UNTIL:-}" ] || seconds=$((seconds * 2 / 3))
    rig --share "$programs:/opt/blixard" --share "$images:/opt/images" -- \
        "BLIXARD_WHOLE_SYSTEM=1 BLIXARD_SECONDS=$seconds /opt/blixard/whole_system --test-threads=1 $filter"
}

# If this machine cannot run small guests, run all of them in the rig, else only those that need vhost-net.
# Tests of `live` use more processors than the host has, so no other test runs beside them.
small_guests() {
    which="$bin/guests --test-threads=2 what_the_kernel"
    if [ $runs_guests = no ]; then
        which="$bin/guests --test-threads=1 live:: && $bin/guests --test-threads=2 --skip live::"
    fi
    rig --share "$programs:$bin" --share "$PWD/vmm/tests/golden:$PWD/vmm/tests/golden" -- "$which"
}

# The agent's lifecycle tests need a /dev/kvm, but start no guest. They run in the rig only if this machine
# has none.
agent() {
    test="BLIXARD_POOL_DISK=/dev/vdb $bin/thin_pool"
    [ -e /dev/kvm ] || test="$test && $bin/agent_lifecycle"
    rig --share "$programs:$bin" -- "$test"
}

systemd_units() {
    rig --share "$programs:/opt/blixard" --share "$images:/opt/images" --share "$PWD/nix/systemd:/opt/units" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/systemd.sh /opt/blixard /opt/images /opt/units
}

host_reboot() {
    rig --hosts 2 --share "$programs:/opt/blixard" --share "$images:/opt/images" --share "$PWD/nix/systemd:/opt/units" --share "$PWD/tests:/opt/tests" -- \
        timeout 3600 sh /opt/tests/reboot.sh /opt/blixard /opt/images /opt/units
}

first_hour() {
    rig --share "$programs:/opt/blixard" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        'export PATH=/opt/blixard:$PATH
         blixard dev --no-kernel --state /var/tmp/state --run /var/tmp/run -- \
            sh /opt/tests/first-hour.sh /opt/images docker incus compose kubectl extras'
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
        DPKG_DEB_COMPRESSOR_TYPE=none sh nix/package.sh --version $version --only deb "$programs" target/package-tests || return
    done
    [ -z "${OLD_PACKAGE:-}" ] || cp "$OLD_PACKAGE" target/package-tests/blixard_1.0_amd64.deb
}

debian_package() {
    rm -f target/package-tests/blixard-guest-kernel*
    DPKG_DEB_COMPRESSOR_TYPE=none sh nix/guest-kernel.sh --only deb target/package-tests || return
    mv target/package-tests/blixard-guest-kernel_*.deb target/package-tests/blixard-guest-kernel.deb || return
    rig --share "$PWD/target/package-tests:/opt/packages" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/package.sh /opt/packages/blixard_1.0_amd64.deb /opt/packages/blixard_1.1_amd64.deb /opt/images /opt/packages/blixard-guest-kernel.deb
}

rpm_package() {
    sh tests/prerequisites.sh package || return
    for version in 1.0 1.1; do
        RPM_PAYLOAD=w.ufdio sh nix/package.sh --version $version --only rpm "$programs" target/package-tests || return
    done
    download_packages "$bin/blixard-rig" target/dnf dnf rpm
    rig --share "$PWD:/opt/source" --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/dnf:/opt/dnf" --share "$images:/opt/images" -- \
        sh /opt/source/tests/package.sh /opt/packages/blixard-1.0.x86_64.rpm /opt/packages/blixard-1.1.x86_64.rpm /opt/images
}

selinux_labels() {
    sh tests/selinux.sh prepare "$bin/blixard-rig" target/selinux || return
    rig --share "$PWD:/opt/source" --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/selinux:/opt/selinux" -- \
        sh /opt/source/tests/selinux.sh run /opt/packages/blixard_1.1_amd64.deb /opt/selinux
}

# Other programs that configure the network of a host.
neighbours() {
    sh tests/neighbours.sh download "$bin/blixard-rig" target/neighbours || return
    rig --share "$PWD/target/package-tests:/opt/packages" --share "$PWD/target/neighbours:/opt/neighbours" --share "$images:/opt/images" --share "$PWD/tests:/opt/tests" -- \
        sh /opt/tests/neighbours.sh run /opt/packages/blixard_1.1_amd64.deb /opt/neighbours /opt/images
}

three_hosts() {
    # Create a node program for the upgrade test that supports one more feature level: see `knows_next_level`
    # in cluster/src/state/level.rs.
    mkdir -p "$programs/next"
    LC_ALL=C sed 's/blixard-node-test-feature-level+0/blixard-node-test-feature-level+1/' "$programs/blixard-node" >"$programs/next/blixard-node"
    chmod 755 "$programs/next/blixard-node"
    if cmp -s "$programs/blixard-node" "$programs/next/blixard-node"; then
        echo "blixard-node does not contain the mark of its feature level" >&2
        exit 1
    fi
    rig --hosts 3 --share "$programs:/opt/blixard" --share "$images:/opt/images" --share "$PWD/nix/systemd:/opt/units" -- \
        "BLIXARD_THREE_HOSTS=1 /opt/blixard/three_hosts $filter"
}

operations() {
    sh tests/prerequisites.sh unit || return
    sh tests/operations.sh prepare "$programs" target/operations || return
    rig --hosts 3 --share "$PWD:/opt/source" --share "$images:/opt/images" --share "$PWD/target/operations:/opt/work" -- \
        "sh /opt/source/tests/operations.sh run ${filter:+install $filter}"
}

# with_apt NAME SECONDS COMMAND: a tier that downloads packages of Debian.
with_apt() {
    if command -v apt-get >/dev/null; then always "$@"; else skip "$1: downloading packages needs apt"; fi
}

# The tiers that `install` names, or those of them in the filter.
installation() {
    if wanted package || wanted neighbours || wanted selinux; then always "two versions of the Debian package" 10 build_packages; fi
    if wanted package; then always "their installation, upgrade and removal, in the rig" 120 debian_package; fi
    if wanted reboot; then always "a reboot of a host with VMs, in the rig" 180 host_reboot; fi
    if wanted rpm; then with_apt "the rpm package with dnf, in the rig" 400 rpm_package; fi
    if wanted selinux; then with_apt "labels of SELinux, in the rig" 150 selinux_labels; fi
    if wanted neighbours; then
        with_apt "Docker, ufw, firewalld and systemd-resolved beside Blixard, in the rig" 300 neighbours
    fi
    if wanted first-hour; then always "the first hour of users of other tools, in the rig" 400 first_hour; fi
    if wanted registry; then
        if reason=$(sh tests/prerequisites.sh registry 2>&1 && unshare --map-root-user --net true 2>&1); then
            always "three nodes and a registry with TLS and a password" 40 real_registry
        else
            skip "three nodes and a registry: $(printf '%s' "$reason" | tr '\n' ' ')"
        fi
    fi
    wanted web-application || wanted images || return 0
    reason=""
    if [ "$(id -u)" = 0 ] && reason=$(sh tests/prerequisites.sh images 2>&1); then
        always "images built with buildah, umoci and skopeo" 300 build_images
        if wanted web-application; then always "a web application that another host uses, in the rig" 900 web_application; fi
        if wanted images; then always "images of common servers, in the rig" 900 built_images; fi
    else
        skip "images built with buildah, umoci and skopeo, a web application: ${reason:-building them needs root}"
    fi
}

if [ "$only" = install ]; then
    known="package reboot rpm selinux neighbours first-hour registry web-application images"
    for name in $filter; do
        case " $known " in
        *" $name "*) ;;
        *) echo "there is no test $name; there are: $known" >&2; exit 2 ;;
        esac
    done
fi

always "building" 420 sh tests/build.sh --tests
kvm=$("$bin/blixard-vmm" probe || true)
case $kvm in
"linux guests"* | "small guests"*) runs_guests=yes ;;
*) runs_guests=no ;;
esac

if runs unit; then
    reason=$(sh tests/prerequisites.sh unit 2>&1) ||
        skip "tests that need more programs: $(printf '%s' "$reason" | tr '\n' ' ')"
    always "unit and property tests; small guests on /dev/kvm" 120 unit_tests
    if [ $runs_guests = yes ]; then
        tier "tables of system calls" 60 sh tests/syscalls.sh
    else
        skip "small guests on this machine, tables of system calls: $kvm"
    fi
    if [ "$only" = all ]; then tier "a generated client and schemathesis" 90 api_tests; fi
    begin_simulation
fi

if [ "$only" != unit ]; then
    if reason=$(sh tests/prerequisites.sh rig 2>&1) && reason=$("$bin/blixard-rig" doctor 2>&1); then
        always "images for the rig" 60 "$bin/blixard-rig" guest-images "$images"
        case $only in
        install) installation; sum_up; exit ;;
        operations) always "procedures of the manual and alerts, in the rig" 3000 operations; sum_up; exit ;;
        esac
        [ "$only" = hosts ] || always "whole system, in the rig" 300 whole_system
        if [ "$only" != hosts ] && [ -z "$filter" ]; then
            always "small guests, in the rig" 60 small_guests
        fi
        if [ "$only" = hosts ] || [ -z "$filter" ]; then
            tier "three hosts as one cluster, in the rig" 760 three_hosts
        fi
        if [ "$only" != hosts ] && [ -z "$filter" ]; then
            tier "the agent and its thin pool, in the rig" 120 agent
            tier "systemd units, in the rig" 150 systemd_units
            tier "a stock kernel under load, in the rig" 150 stock_kernel
        fi
    else
        skip "whole system, three hosts (rig): $(printf '%s' "$reason" | tr '\n' ' ')"
    fi
fi

if [ -n "$simulation" ]; then always "the control plane in simulation, beside the other tests" 0 end_simulation; fi
sum_up
