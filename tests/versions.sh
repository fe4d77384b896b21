#!/bin/sh
# Runs the tests that call nft, iptables and e2fsprogs with the oldest and the newest supported versions.
#   versions.sh [SUITE]...      suites of Debian, the oldest first; the default is bookworm trixie
#
# Needs root, apt, and the test programs of `tests/build.sh --tests`. It builds and installs nothing. The
# packages stay in target/versions; remove that folder to get their updates. For the suite that
# TESTED_SUITE names, it only checks saved rulesets.
set -eu
cd "$(dirname "$0")/.."
PATH=/usr/sbin:/sbin:$PATH
built=target/programs/built.json
versions=$PWD/target/versions
case ${BLIXARD_RIG_MIRROR:-} in
http*) mirror=$BLIXARD_RIG_MIRROR ;;
*) mirror=http://deb.debian.org/debian ;;
esac

fail() {
    echo "$0: $*" >&2
    exit 1
}

# With an empty list of installed packages, apt also downloads all libraries.
own_apt() {
    apt-get -qq -o Dir::Etc::SourceList="$state/list" -o Dir::Etc::SourceParts=/dev/null \
        -o Dir::Etc::Preferences=/dev/null -o Dir::Etc::PreferencesParts=/dev/null -o APT::Default-Release= \
        -o Dir::State="$state" -o Dir::State::status="$state/status" -o Dir::Cache="$state" \
        -o APT::Sandbox::User=root -o APT::Architecture=amd64 -o Acquire::Languages=none \
        -o Acquire::GzipIndexes=false -o Acquire::Retries=3 "$@"
}

# unpack SUITE
unpack() {
    [ ! -d "$versions/$1" ] || return 0
    state=$versions/$1.new
    rm -rf "$state"
    mkdir -p "$state/lists/partial" "$state/archives/partial"
    : >"$state/status"
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [arch=amd64 target=Packages signed-by=$keyring] $mirror $1 main" >"$state/list"
    own_apt --error-on=any update
    own_apt --yes --download-only --no-install-recommends install nftables iptables e2fsprogs
    for package in "$state"/archives/*.deb; do dpkg-deb -x "$package" "$state/root"; done
    mv "$state/root" "$versions/$1"
    rm -rf "$state"
}

# replace_programs SUITE: in this mount namespace only. PATH would not do, because the agent uses fixed paths.
replace_programs() {
    # One test runs netd as another user, who may not be allowed to enter the source tree.
    root=$work/$1
    mkdir "$root"
    mount --bind "$versions/$1" "$root"
    libraries=$root/usr/lib/x86_64-linux-gnu
    # iptables and mke2fs act according to the name by which they are called.
    cat >"$root.sh" <<EOF
#!/bin/sh
export XTABLES_LIBDIR='$libraries/xtables' MKE2FS_CONFIG='$root/etc/mke2fs.conf'
program='$root/usr/sbin/'\${0##*/}
[ -e "\$program" ] || program='$root/sbin/'\${0##*/}
exec '$(find "$root" -type f -name ld-linux-x86-64.so.2)' --inhibit-cache \\
    --library-path '$libraries:$root/lib/x86_64-linux-gnu' "\$program" "\$@"
EOF
    chmod 755 "$root.sh"
    for name in nft iptables-nft mkfs.ext4 e2fsck debugfs; do
        path=$(command -v $name) || fail "$name is missing; install nftables, iptables and e2fsprogs"
        mount --bind "$root.sh" "$(realpath "$path")"
    done
}

# run_tests FOLDER KIND [FILTER]...: runs a crate's test programs of the kind `lib` or `test`.
run_tests() {
    folder=$1
    grep -F "\"manifest_path\":\"$(pwd -P)/$1/Cargo.toml\"" "$built" | grep -F "\"kind\":[\"$2\"]" |
        sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' >"$work/programs"
    [ -s "$work/programs" ] || fail "$built lists no tests of $folder; run tests/build.sh --tests"
    shift 2
    while read -r program; do
        if ! (cd "$folder" && "$program" "$@") </dev/null >"$work/output" 2>&1 ||
            grep -q '^running 0 tests' "$work/output"; then
            cat "$work/output"
            fail "$suite: tests of ${program##*/} have failed or did not run"
        fi
        echo "$suite: $folder: ${program##*/}: $(grep '^test result' "$work/output")"
    done <"$work/programs"
}

# A ruleset that an operator has saved must still load after an upgrade of the distribution.
load_saved_rulesets() {
    unshare --net sh -ec 'nft -f netd/tests/two_nics.nft; nft list ruleset' >"$work/$suite.nft"
    for saved in "$work"/*.nft; do
        unshare --net nft -f "$saved" || fail "$suite: nft cannot load ${saved##*/}"
    done
}

if [ "${1:-}" = --inside ]; then
    suite=$2 work=$3
    export BLIXARD_TESTS_STRICT=1
    replace_programs "$suite"
    echo "$suite: $(nft --version), $(iptables-nft --version), $(mkfs.ext4 -V 2>&1 | head -n 1)"
    load_saved_rulesets
    [ "$suite" != "${TESTED_SUITE:-}" ] || exit 0
    # That test is slow, and its nics need no call of nft.
    run_tests netd test --skip two_thousand_nics
    run_tests agent lib disk::file::
    run_tests cluster/images lib tests::disks:: tests::ext4::
    exit
fi

command -v apt-get >/dev/null || fail "needs apt"
unshare --mount --net true || fail "needs root with namespaces"
[ -f "$built" ] || fail "$built is missing; run tests/build.sh --tests"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
[ $# -gt 0 ] || set -- bookworm trixie
for suite in "$@"; do
    unpack "$suite"
    unshare --mount tests/versions.sh --inside "$suite" "$work"
done
