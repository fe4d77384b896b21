#!/usr/bin/env bash
# Runs the scenarios on a disposable host of the lab, and writes what they observe to FOLDER/ENGINE.txt.
#   record.sh docker|gateway|blixard FOLDER [SCENARIO...]
set -eu
here=$(cd "$(dirname "$0")" && pwd)
engine=$1 work=$2 folder=/tmp
shift 2
client=${engine/gateway/docker}
[ "$(cat /run/systemd/container)" = blixard-lab ] || { echo "this script is only for hosts of the lab" >&2; exit 2; }
. "$here/../commands.sh"
. "$here/../debian-packages.sh"

start_docker() {
    install_downloaded "$work"
    # The host's root is an overlay already.
    mkdir -p /etc/docker
    echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json
    systemctl start docker || fail "$(journalctl -n 40 -u docker -u containerd)"
    docker --version
    docker compose version
}

start_gateway() {
    for package in docker-cli docker-compose; do
        dpkg-deb --fsys-tarfile "$work"/var/cache/apt/archives/"$package"_*.deb | tar -C / -x --keep-directory-symlink
    done
    export DOCKER_HOST=unix:///run/gateway.sock
    blixard docker serve --socket /run/gateway.sock &
    trap 'kill $gateway' EXIT
    gateway=$!
    # Steps wait for their own jobs.
    disown
    soon 60 docker version
}

# All engines import the same archive. It has files and owners for the first filling of volumes.
import_image() {
    mkdir /tmp/image
    tar -C /tmp/image -xf /opt/images/busybox.tar
    (
        cd /tmp/image
        echo 'app:x:1000:1000::/home/app:/bin/sh' >>etc/passwd
        printf 'app:x:1000:\nstaff:x:50:app\n' >>etc/group
        install -m 755 "$here/probe.sh" bin/probe
        mkdir -p srv/seeded srv/bare srv/app/modules
        echo image | tee srv/seeded/file srv/bare/file srv/app/hidden >srv/app/modules/file
        ln -s file srv/seeded/link
        chown -hR 1000:50 srv/seeded
        chmod 2750 srv/seeded
    )
    tar -C /tmp/image --numeric-owner -cf /tmp/image.tar .
    case $client in
    docker) try docker import /tmp/image.tar probe ;;
    blixard) try blixard image import /tmp/image.tar --name probe ;;
    esac
}

compose() { timeout --foreground -k 30 600 "$client" compose "$@"; }
# Docker's default capabilities without MKNOD, which a host of the lab lacks. Docker cannot drop it by name.
usual=(AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE NET_RAW SET{FCAP,GID,PCAP,UID} SYS_CHROOT)
run() {
    [ "$engine" != docker ] || set -- --cap-drop ALL "${usual[@]/#/--cap-add=}" "$@"
    timeout --foreground -k 30 600 "$client" run --pull never "$@"
}
write_base() {
    printf 'services:\n  base:\n    image: probe\n    pull_policy: never\n' >base.yaml
    [ "$engine" != docker ] || printf '    %s\n' 'cap_drop: [ALL]' cap_add: "${usual[@]/#/- }" >>base.yaml
}

# note KEY: records standard input as one value.
note() { printf '%s %s\t%s\n' "$scenario" "$1" "$(paste -sd '~')" >>"$work/$engine.txt"; }

# ends STEP CODE COMMAND...: records the exit code. Docker must have this CODE, because a step that fails on
# all engines would compare nothing.
ends() {
    local name=$1 expected=$2 code=0
    shift 2
    step "$scenario $name: $*"
    "$@" >/tmp/out 2>/tmp/err || code=$?
    echo $code | note "$name code"
    [ $code != "$expected" ] || return 0
    cat /tmp/out /tmp/err
    [ "$engine" != docker ] || { echo "Docker has ended with $code instead of $expected"; exit 1; }
}
# The next functions have the same arguments. This one also records the output, without the sequence with
# which Docker clears a line.
prints() { ends "$@"; sed 's/\x1b\[2K//' /tmp/out | note "$1 output"; }
# Records the order in which the command has finished with each container or VM.
changes() {
    ends "$@"
    { cat /tmp/out; grep -E '^ ?Container .*(Created|Started|Stopped|Killed|Removed) *$' /tmp/err || :; } |
        grep -oE "$scenario-[a-z]+-[0-9]+ *[A-Za-z ]*$" | cut -d ' ' -f 1 | tac | awk '!seen[$0]++' | tac |
        note "$1 order"
}
# Records the lines that workloads have marked with `says`, without their prefixes.
hears() { ends "$@"; grep -o 'says .*' /tmp/out | note "$1 output"; }
# Records each line of `probe` as a value of its own.
sees() { ends "$@"; sed "s/^/$scenario $1 /" /tmp/out >>"$work/$engine.txt"; }
# through FILTER COMMAND...: filters the output, and keeps the exit code.
through() { (set -o pipefail; "${@:2}" | sh -c "$1"); }
states() {
    prints "$1" 0 through 'jq -r "[.Name, .Service, .State, .ExitCode] | join(\" \")"' compose ps -a --format json
}

umask 022
[ "$engine" = blixard ] || "start_$engine"
import_image
: >"$work/$engine.txt"
[ $# -gt 0 ] || set -- "$here"/*/
for scenario; do
    scenario=$(basename "$scenario")
    cp -r "$here/$scenario" /root/
    cd "/root/$scenario"
    write_base
    # shellcheck source=/dev/null
    . ./steps.sh </dev/null
done
