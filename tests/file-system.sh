#!/bin/sh
# Runs pjdfstest in guests of virtiofsd and of blixard-fs, and fails if a test passes only with virtiofsd. Must
# run as root.
#   file-system.sh FOLDER-OF-THE-PROGRAMS FOLDER-FOR-THE-RESULTS
set -eu
programs=$(realpath "$1") results=$(realpath "$2")
cd "$(dirname "$0")/.."
version=0.2.2 tools=$PWD/target/pjdfstest
# In the source tree, cargo would build for musl, for which there is no libacl.
[ -x "$tools/bin/pjdfstest" ] || (cd / && cargo install -q --locked --debug --root "$tools" "pjdfstest@$version")
work=$(mktemp -d /var/tmp/file-system-XXXXXX)
. tests/plain-guests.sh
trap 'stop_guests; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
strip -o "$work/pjdfstest" "$tools/bin/pjdfstest"
# Tests run a copy of `sleep` under another name, with which busybox would end at once.
build_guest "$work/pjdfstest" /bin/sleep

code=0
for daemon in stock root user; do
    install -d -o $user -g $user "$work/$daemon"
    # A nap must outlast a tick of the host's clock.
    cat >"$work/$daemon/settings" <<X
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.02
allow_remount = false
[dummy_auth]
entries = [["nobody", "nobody"], ["tests", "tests"]]
X
    start_guest $daemon $daemon "$work/$daemon"
    # It fails also with virtiofsd, which creates no devices.
    in_guest $daemon 'NO_COLOR=1 pjdfstest -c settings -p /mnt -s /tmp' >"$results/$daemon.log" 2>&1 || :
    stop_guests
    printf '%s: ' $daemon
    grep '^Summary' "$results/$daemon.log"
    awk '$2 == "ok" { print $1 }' "$results/$daemon.log" | sort >"$results/$daemon.passed"
    [ -s "$results/$daemon.passed" ]
    ! comm -23 "$results/stock.passed" "$results/$daemon.passed" | grep . || code=1
done
exit $code
