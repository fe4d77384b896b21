#!/usr/bin/env bash
# Runs the long tests that `make test` leaves out. A failed suite does not stop the others.
#   suites.sh full|install|SUITE...
#
# tests/README.md lists the suites and the variables. The function suite_NAME runs a suite. Its output goes to
# target/suites/NAME.log, and its files to the folder target/suites/NAME.
set -eu
cd "$(dirname "$0")/.."
export BLIXARD_TESTS_STRICT=1
programs=$PWD/target/programs images=$PWD/target/guest-images logs=$PWD/target/suites
installed=$(realpath -m "${INSTALLED:-$programs}")

# Each of these suites uses one processor, so two run at a time. The longest ones come first.
paired="servers-13 servers-12 neighbours-13 neighbours-12 package-13 package-12 reboot thin-pool"
paired+=" selinux rpm api backups ceph-pool compose-files registry passthrough uplinks file-system"
# A host with several emulated processors slows down badly if they must wait for real ones.
alone="slow simulation lab data crowd first-hour release web-application images small-guests system-calls rig kernels"
alone+=" php-application disaster standby-postgres ceph-manual ceph-lab ceph-rig cargo docker docker-clients mesh-13 mesh-12 operations"
alone+=" maintenance-lab maintenance-rig witness"

# expand NAME...: prints the suites that these names stand for.
expand() {
    local name
    for name; do
        case $name in
        # `make test`, `slow`, `lab` and `rig` together have the scenarios of `first-hour` and `witness`.
        full) echo "$paired $alone" | sed 's/ first-hour//; s/ witness//' ;;
        install) expand package servers reboot rpm selinux neighbours cargo first-hour registry web-application images ;;
        # Debian 12 has the oldest supported versions of systemd, nft, firewalld and iptables.
        package | servers | neighbours | mesh) echo "$name-13 $name-12" ;;
        ceph) echo ceph-pool ceph-manual ceph-lab ceph-rig ;;
        *)
            [[ " $paired $alone " = *" $name "* ]] || refuse "there is no suite $name"
            echo "$name"
            ;;
        esac
    done
}

refuse() {
    echo "$1; choose from: full install package servers neighbours mesh ceph $paired $alone" >&2
    exit 2
}

rig() { sh tests/in-rig.sh "$programs/blixard-rig" --timeout 14400 --cpus "$RIG_CPUS" --share "$PWD:/opt/source" "$@"; }
# In both, a command begins in the source tree, and finds the folder $work as /opt/work.
in_rig() { rig --share "$work:/opt/work:ro" --share "$images:/opt/images:ro" "$@"; }
in_lab() {
    "$programs/blixard-lab" --timeout 3600 --programs "$installed" \
        --share "$PWD:/opt/source:ro" --share "$work:/opt/work:ro" "$@"
}

# Only a development build can hold a move at a step, or act as the next version.
needs_development='test(/^(moves|storages::live|hosts::move_faults|hosts::upgrade)::/)'
needs_development+=' | test(=disks::a_drain_does_what_it_has_said_and_can_be_interrupted)'

# run_tests FILTER OPTION...: runs tests with the installed programs, or with development builds where they must.
run_tests() {
    local filter=$1 code=0
    shift
    # Moves with development builds overload the processors if more than nextest's default number run at once.
    BLIXARD_PROGRAMS=$programs env -u NEXTEST_TEST_THREADS sh tests/nextest.sh --workspace "$@" --no-tests pass \
        -E "($filter) & ($needs_development)" || code=$?
    BLIXARD_PROGRAMS=$installed sh tests/nextest.sh --workspace "$@" -E "($filter) - ($needs_development)"
    return $code
}

long_scenarios() { run_tests "$1" --test scenarios --run-ignored only; }
suite_slow() {
    . tests/slow.sh
    run_tests "$(slow_tests)" --tests
    sh tests/nextest.sh --workspace --test mesh --run-ignored only -E 'test(in_100_moves)'
}
suite_lab() { long_scenarios 'not test(::release::)'; }
suite_release() {
    local release
    sh tests/release/build.sh 4288c88 >/dev/null
    sh tests/release/build.sh dc91829f >/dev/null
    release=$(sh tests/release/build.sh)
    BLIXARD_RELEASE_PROGRAMS=$release long_scenarios 'test(::release::)'
}
suite_first_hour() { BLIXARD_PROGRAMS=$installed sh tests/scenarios.sh lab first_hour::; }
suite_rig() {
    BLIXARD_PROGRAMS=$installed BLIXARD_SCENARIOS_IN=rig sh tests/nextest.sh --workspace --test scenarios \
        --profile rig "$@"
}
suite_witness() {
    long_scenarios 'test(::witness::)'
    suite_rig -E 'test(::witness::)'
}
suite_kernels() { sh tests/kernels.sh cloud generic backports; }

suite_simulation() {
    sh tests/nextest.sh --workspace --lib --test simulation --run-ignored only \
        -E 'binary(simulation) | test(_model_test::) | test(moves::tests::random::)'
    # --loss changes at most half of the seeds. The others run exactly as without it.
    sh tests/simulate.sh --seeds "0..${SEEDS:-1000}" --loss
}

# These tests wait for timers most of the time, so several share a processor. With more of them, each would
# take longer, and its idle services would use more processor time.
suite_data() {
    sh tests/prerequisites.sh unit ceph
    DATA_SEEDS=${DATA_SEEDS:-0..2000} DATA_LOGS=$work NEXTEST_TEST_THREADS=$((6 * $(nproc))) \
        run_tests 'not test(/^crowd::/)' --test data --run-ignored all
}

suite_crowd() {
    BLIXARD_PROGRAMS=$installed DATA_LOGS=$work \
        sh tests/nextest.sh --workspace --test data --run-ignored all --no-capture -E 'test(/^crowd::/)'
}

suite_compose_files() {
    sh tests/docker-compose.sh
    COMPOSE_SEEDS=${COMPOSE_SEEDS:-0..300} sh tests/nextest.sh --workspace --test program compose_reading::
}

# With a fixed seed, a failure comes from a change of the code. `make test-api` takes a new one.
suite_api() {
    sh tests/prerequisites.sh api
    NODE=$programs/blixard-node AGENT=$programs/agent FUZZ_SEED=1 FUZZ_SECONDS=${FUZZ_SECONDS:-45} sh tests/api.sh
}

suite_backups() {
    sh tests/prerequisites.sh unit
    sh tests/seaweedfs.sh
    sh tests/nextest.sh --workspace --test repository --run-ignored only
    # Debian 12's restic has older rules for retention.
    [ -x target/restic/bin/restic ] || micromamba create -q -y -p "$PWD/target/restic" -c conda-forge restic=0.18
    PATH=$PWD/target/restic/bin:$PATH \
        sh tests/nextest.sh --workspace --lib --run-ignored only -E 'test(give_the_result_of_restic)'
}

suite_registry() {
    sh tests/prerequisites.sh registry
    sh tests/registry.sh "$programs" "$images"
}

# Test programs look for other programs and for their data where cargo has built them.
built=$PWD/target/x86_64-unknown-linux-musl/debug golden=$PWD/vmm/tests/golden
test_in_rig() { rig --share "$programs:$built:ro" --share "$golden:$golden:ro" -- "export BLIXARD_TESTS_STRICT=1; $1"; }
runs_guests() { [[ $("$programs/blixard-vmm" probe) =~ ^(linux|small)\ guests ]]; }

suite_small_guests() {
    # This machine may lack vhost-net or huge pages, so the rig runs all tests too.
    if runs_guests; then BLIXARD_TESTS_STRICT=0 "$programs/guests"; fi
    # Tests of `live` use more processors than the host has, so no other test runs beside them.
    RIG_CPUS=2 test_in_rig "$built/guests --test-threads=1 live:: && $built/guests --test-threads=2 --skip live::"
}

suite_system_calls() {
    if runs_guests; then
        sh tests/prerequisites.sh unit
        # The optimised VMM can make other calls.
        # shellcheck disable=SC2016 # the new shell expands these
        unshare --mount sh -ec 'mount --bind "$1/blixard-vmm" "$2/blixard-vmm"; sh tests/syscalls.sh "$3"' \
            sh "$installed" "$built" "$programs"
    else
        # This test takes too long under an emulated strace. The suite small-guests runs it with the filters.
        local slow=hostile::a_device_with_a_misbehaving_driver
        test_in_rig "SKIP=$slow RUST_TEST_THREADS=1 sh tests/syscalls.sh $built"
    fi
}

suite_file_system() {
    sh tests/prerequisites.sh file-system
    sh tests/virtiofsd.sh
    sh tests/file-system.sh "$programs" "$work"
}

suite_thin_pool() { test_in_rig "BLIXARD_POOL_DISK=/dev/vdb $built/thin_pool"; }
suite_uplinks() { test_in_rig "$built/mesh --test-threads=1 uplinks:: wireguard"; }

# package deb|rpm VERSION: builds it in $work. An emulated host would take long to decompress it.
package() {
    DPKG_DEB_COMPRESSOR_TYPE=none RPM_PAYLOAD=w.ufdio sh nix/package.sh --only "$1" --version "$2" "$installed" "$work"
}
deb=/opt/work/blixard_1.1_amd64.deb

suite_package() {
    rm -f "$work"/*.deb
    if [ -n "${OLD_PACKAGE:-}" ]; then cp "$OLD_PACKAGE" "$work/blixard_1.0_amd64.deb"; else package deb 1.0; fi
    package deb 1.1
    DPKG_DEB_COMPRESSOR_TYPE=none sh nix/guest-kernel.sh --only deb "$work"
    in_rig -- "sh tests/package.sh /opt/work/blixard_1.0_amd64.deb $deb /opt/images /opt/work/blixard-guest-kernel_*.deb"
}

suite_rpm() {
    sh tests/prerequisites.sh package
    for version in 1.0 1.1; do package rpm $version; done
    . tests/debian-packages.sh
    download_packages "$programs/blixard-rig" "$work" dnf rpm
    in_rig -- sh tests/package.sh /opt/work/blixard-1.{0,1}.x86_64.rpm /opt/images
}

suite_servers() {
    package deb 1.1
    "$programs/blixard-rig" guest-images --only-busybox "$work"
    sh tests/servers.sh download "$programs/blixard-rig" "$work"
    in_rig -- sh tests/servers.sh run $deb /opt/work
}

suite_neighbours() {
    package deb 1.1
    sh tests/neighbours.sh download "$programs/blixard-rig" "$work"
    in_rig -- sh tests/neighbours.sh run $deb /opt/work /opt/images
}

suite_mesh() {
    local host
    package deb 1.1
    . tests/debian-packages.sh
    for host in rig0=docker.io rig1=firewalld rig2=ufw; do
        # firewalld needs /etc/protocols, but its package in Debian 12 does not depend on netbase.
        download_packages "$programs/blixard-rig" "$work/${host%=*}" "${host#*=}" netbase
    done
    in_rig --hosts 3 -- sh tests/mesh/firewalls.sh $deb /opt/work
}

# This machine's libraries compile the host's policy. They cannot read the policy of a newer Debian.
suite_selinux() {
    export BLIXARD_RIG_SUITE=bookworm
    package deb 1.1
    sh tests/selinux.sh prepare "$programs/blixard-rig" "$work"
    in_rig -- sh tests/selinux.sh run $deb /opt/work
}

suite_reboot() {
    in_rig --hosts 2 --share "$installed:/opt/blixard:ro" -- \
        timeout 3600 sh tests/reboot.sh /opt/blixard /opt/images /opt/source/nix/systemd
}

suite_passthrough() {
    . tests/debian-packages.sh
    download_packages "$programs/blixard-rig" "$work" driverctl
    in_rig --iommu --share "$installed:/opt/blixard:ro" -- \
        sh tests/passthrough.sh /opt/blixard /opt/images /opt/work
}

# The programs are in a folder that only root can enter, as ~/.cargo/bin usually is.
suite_cargo() {
    sh tests/cargo-install.sh "$work"
    in_rig -- 'install -d -m 700 /root/.cargo && cp -r /opt/work/bin /root/.cargo/bin &&
        /root/.cargo/bin/blixard dev --no-kernel -- sh -ec "folder=/tmp; . tests/commands.sh; import_kernel
            try blixard image import /opt/images/busybox.tar --name busybox
            is hello blixard run --rm busybox echo hello"'
}

# Several suites use these images, and none of them runs beside another.
build_images() {
    work=$logs/images
    sh tests/prerequisites.sh images
    sh tests/images.sh build "$images" "$work"
}

suite_images() {
    build_images
    in_lab -- sh tests/images.sh run /opt/work
}

# The second host is only a client, so the hosts form no cluster.
suite_web_application() {
    build_images
    in_lab --hosts 2 --stage bare -- 'sh nix/systemd/install.sh /opt/blixard && sh tests/web-application.sh /opt/work'
}

suite_php_application() {
    build_images
    in_lab --stage bare -- 'sh nix/systemd/install.sh /opt/blixard && sh tests/php-application.sh /opt/work'
}

suite_disaster() {
    sh tests/prerequisites.sh unit
    build_images
    sh tests/seaweedfs.sh
    local tools=$logs/disaster
    cp target/seaweedfs/bin/weed "$(command -v restic)" "$tools"
    in_lab --hosts 3 --share "$tools:/opt/tools:ro" -- sh tests/disaster.sh /opt/work /opt/tools
}

suite_standby_postgres() {
    sh tests/standby-image.sh "$work"
    in_lab --hosts 3 -- sh tests/standby-postgres.sh /opt/work "${ROUNDS:-20}"
}

maintenance_in() {
    local own=$work
    build_images
    bash tests/small-postgres.sh "$work" "$own"
    work=$own
    if [ "$1" = lab ]; then
        in_lab --hosts 4 --stage bare -- sh tests/maintenance.sh lab
    else
        rig --hosts 4 --share "$work:/opt/work:ro" --share "$installed:/opt/blixard:ro" -- sh tests/maintenance.sh rig
    fi
}
suite_maintenance_lab() { maintenance_in lab; }
suite_maintenance_rig() { maintenance_in rig; }

suite_ceph_pool() {
    sh tests/prerequisites.sh ceph
    sh tests/nextest.sh --workspace --test pool --run-ignored all
}

ceph_in() {
    local own=$work
    sh tests/prerequisites.sh ceph
    build_images
    bash tests/ceph/suite.sh "$1" "$installed" "$work" "$own"
}
suite_ceph_rig() { ceph_in rig; }
suite_ceph_lab() { ceph_in lab; }

suite_ceph_manual() {
    export BLIXARD_RIG_SUITE=trixie
    . tests/debian-packages.sh
    download_packages "$programs/blixard-rig" "$work" ceph-mon ceph-mgr ceph-osd ceph-volume
    in_lab --hosts 3 -- sh tests/ceph/manual.sh /opt/work/var/cache/apt/archives
}

# Debian 12 has only the first version of Docker Compose.
suite_docker() {
    export BLIXARD_RIG_SUITE=trixie
    . tests/debian-packages.sh
    download_packages "$programs/blixard-rig" "$work" docker.io docker-cli docker-compose
    set -- "$programs/blixard-lab" --timeout 3600 --programs "$installed" --share "$work:/opt/work"
    "$@" --stage bare -- bash /opt/source/tests/docker/record.sh docker /opt/work
    "$@" -- bash /opt/source/tests/docker/record.sh blixard /opt/work
    "$@" -- bash /opt/source/tests/docker/record.sh gateway /opt/work
    "$@" -- bash /opt/source/tests/docker/remote.sh /opt/work
    python3 tests/docker/compare.py "$work"
}

suite_docker_clients() {
    sh tests/docker-clients/prepare.sh "$work"
    in_lab -- sh tests/docker-clients/run.sh testcontainers
    in_lab -- sh tests/docker-clients/run.sh docker-py -k 'not build'
    in_lab -- sh tests/docker-clients/run.sh docker-py -k build
}

suite_operations() {
    sh tests/prerequisites.sh unit
    local places place script="sh /opt/source/tests/operations.sh run ${PARTS:+install $PARTS}"
    # shellcheck disable=SC2086 # a list of words
    places=$(sh tests/operations.sh places ${PARTS:-})
    rm -f "$work/fired"
    for place in $places; do
        sh tests/operations.sh prepare "$place" "$installed" "$work"
        set -- --hosts 3 --share "$work:/opt/work" -- "$script"
        case $place in
        lab) "$programs/blixard-lab" --timeout 7200 --programs "$installed" --stage bare "$@" ;;
        rig) rig --share "$images:/opt/images:ro" "$@" ;;
        esac
    done
}

# run_one SUITE: runs it, and writes its line of the final list.
run_one() {
    local name=${1%-1[23]} code result=passed
    work=$logs/$1
    mkdir -p "$work"
    case $1 in
    *-13) export BLIXARD_RIG_SUITE=trixie ;;
    *-12) export BLIXARD_RIG_SUITE=bookworm ;;
    esac
    echo "running $1: target/suites/$1.log"
    # Before `||` or within `if`, the shell would ignore `set -e` in the whole suite.
    set +e
    (set -e; "suite_${name//-/_}") </dev/null &>"$logs/$1.log"
    code=$?
    [ $code = 0 ] || { result=FAILED; tail -n 40 "$logs/$1.log" | sed "s/^/$1 | /"; }
    printf '%s %6d s  %s\n' $result $SECONDS "$1" | tee "$logs/$1.result"
}

# chosen LIST: prints those of its suites that the user has named.
chosen() { tr ' ' '\n' <<<"$1" | grep -xF "${wanted// /$'\n'}" || :; }

main() {
    [ $# -gt 0 ] || refuse "no suite is named"
    wanted=$(expand "$@")
    sh tests/prerequisites.sh rig
    sh tests/build.sh --example agent --test guests --test syscalls --test thin_pool --test mesh
    "$programs/blixard-rig" guest-images "$images"
    # An emulated processor is fastest if it is the only one of its host, because it never waits for another.
    case $("$programs/blixard-rig" doctor 2>&1) in
    *"accelerator: kvm"*) export RIG_CPUS=${RIG_CPUS:-2} ;;
    *) export RIG_CPUS=${RIG_CPUS:-1} ;;
    esac

    chosen "$paired" | xargs -r -n 1 -P 2 bash tests/suites.sh --one
    chosen "$alone" | xargs -r -n 1 bash tests/suites.sh --one
    results=$(for name in $(chosen "$paired $alone"); do cat "$logs/$name.result"; done)
    printf '\n%s\ntotal  %6d s\n' "$results" $SECONDS
    [[ $results != *FAILED* ]]
}

if [ "${1:-}" = --one ]; then run_one "$2"; else main "$@"; fi
