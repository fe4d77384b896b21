#!/bin/sh
# Measures what a host costs its operator: the time from the package to the first VM, the installed size, the
# memory of the daemons, and how long VMs take to stop and to run again when the host reboots. Runs on the
# first host of a rig with two, and installs the package on the second.
#   host.sh PACKAGE FOLDER-OF-IMAGES [NUMBER...]    reboots with one VM, then with each number (default 30)
set -eu
here=$(cd "$(dirname "$0")" && pwd)
tests=$here/../tests folder=/tmp
# shellcheck source=../tests/commands.sh
. "$tests/commands.sh"
# The memory of each VM in MiB, and the seconds that all of them have after a boot.
memory=128 patience=${LIMIT:-900}

# Parts run on the second host. They write results to descriptor 3.

# row WHAT VALUE [GOAL]
row() { printf '%-64s %14s  %s\n' "$1" "$2" "${3:-}" >&3; }
# The milliseconds since the start of the host.
now() {
    read -r uptime _ </proc/uptime
    echo "${uptime%.*}${uptime#*.}0"
}
# quotient A B DECIMALS
quotient() { awk "BEGIN { printf \"%.$3f\", $1 / $2 }"; }
seconds() { quotient "$1" 1000 1; }

# memory_of_daemons ROW [GOAL]: after a pause, in which they return what they have freed.
memory_of_daemons() {
    sleep 20
    all=0
    for unit in node agent guard names netd; do
        pid=$(systemctl show -p MainPID --value "blixard-$unit.service")
        kib=$(awk '$1 == "Pss:" { print $2 }' "/proc/$pid/smaps_rollup") || fail "blixard-$unit does not run"
        step "blixard-$unit has $kib KiB"
        all=$((all + kib))
    done
    row "$1" "$(quotient $all 1024 1)" "${2:-}"
}

# install_package PACKAGE FOLDER-OF-IMAGES
install_package() {
    # This copy and the import of the image stand for the downloads, and do not count.
    cp "$1" /var/tmp/blixard.deb
    begin=$(now) commands=2
    try dpkg -i /var/tmp/blixard.deb </dev/null
    installed=$(now)
    until blixard image import "$2/busybox.tar" --name busybox; do
        # A user would have to repeat the command too.
        commands=$((commands + 1))
        [ $commands -lt 30 ] || fail "cannot import the image"
        sleep 2
    done
    row "dpkg -i, s" "$(seconds $((installed - begin)))"
    step "$ blixard run, with the kernel of the host"
    imported=$(now)
    if blixard run -d --wait ready --timeout 900s --name first busybox sleep 1000000; then
        ran=$(($(now) - imported))
        row "first run, with the import of the host's kernel, s" "$(seconds $ran)"
        row "package to first VM ready, s" "$(seconds $((installed - begin + ran)))" "< 60"
        row "commands for that" $commands 2
    else
        # The other rows do not depend on this one.
        row "package to first VM ready, s" failed "< 60"
    fi
    blixard rm -f first || :
    row "installed size, MiB" "$(quotient "$(dpkg-query -W -f '${Installed-Size}' blixard)" 1024 1)"
    memory_of_daemons "PSS of all daemons without VMs, MiB" "<= 80"
    import_kernel

    # Units are stopped in the opposite order, so the stopwatch is stopped just before the VMs.
    mkdir -p /etc/systemd/system/blixard-guests.service.d
    printf '%s\n' '[Service]' 'ExecStopPost=/bin/cp /proc/uptime /root/stop-end' \
        >/etc/systemd/system/blixard-guests.service.d/stopwatch.conf
    printf '%s\n' '[Unit]' After=blixard-guests.service '[Service]' Type=oneshot RemainAfterExit=yes \
        'ExecStop=/bin/cp /proc/uptime /root/stop-begin' '[Install]' WantedBy=multi-user.target \
        >/etc/systemd/system/stopwatch.service
    try systemctl enable --now stopwatch.service
}

# grow COUNT: starts VMs until there are so many. One after the other, so that they find a template.
grow() {
    room=$(awk '$1 == "MemTotal:" { print int($2 / 1024) - 1024 }' /proc/meminfo)
    [ $(($1 * memory)) -le "$room" ] || fail "the host has too little memory for $1 VMs: give the rig more with --mem"
    # The workload never syncs, so its file shows that the whole guest ended in good order.
    work='trap "cat /proc/sys/kernel/random/boot_id >/root/ended; exit" TERM; sleep 1000000 & wait'
    number=$(blixard ps -a -o name | wc -l)
    while [ "$number" -lt "$1" ]; do
        number=$((number + 1))
        try blixard run -d --wait ready --timeout 600s --name "vm$number" -m ${memory}M --disk 64M busybox sh -c "$work"
    done
    memory_of_daemons "PSS of all daemons with $1 VM(s), MiB"
    blixard ps -a -o json >/root/before.json
    for vm in $(blixard ps -a -o name); do
        blixard exec "$vm" cat /proc/sys/kernel/random/boot_id </dev/null >"/root/boot-$vm" || fail "exec in $vm"
    done
    rm -f /root/stop-begin /root/stop-end
}

# Prints the VMs that are ready again. Until the agent reports, the cluster shows their earlier starts.
ready_again() {
    blixard ps -a -o json | jq --slurpfile before /root/before.json '
        ($before[0] | map({(.name): .start}) | add) as $start
        | map(select(.start > $start[.name] and .phase == "running" and .timing.boot.guest_ready_us))'
}

# compare ROW NAME COUNT MILLISECONDS GOAL: a time, and for several VMs its ratio to that for one.
compare() {
    if [ "$3" = 1 ]; then
        echo "$4" >"/root/one-$2"
        row "1 VM: $1, s" "$(seconds "$4")"
    else
        row "$3 VMs: $1, s" "$(seconds "$4")" "$5"
        row "$3 VMs: $1, ratio to 1 VM" "$(quotient "$4" "$(cat "/root/one-$2")" 2)"
    fi
}

# after_boot COUNT: the times are taken by the host and its VMMs, so it is enough to look now and then.
after_boot() {
    stopping=$(cat /root/stop-begin /root/stop-end | awk 'NR == 1 { begin = $1 } NR == 2 { printf "%.0f", ($1 - begin) * 1000 }')
    [ -n "$stopping" ] || fail "the shutdown was not timed"
    compare "shutdown" stop "$1" "$stopping" "<= 30"
    ready=0
    until [ "$ready" = "$1" ]; do
        if [ "$(now)" -gt $((patience * 1000)) ]; then
            row "$1 VM(s): ready $patience s after the boot" "$ready" "$1"
            fail "not all VMs run again"
        fi
        sleep 10
        ready_again >/root/after.json || :
        ready=$(jq length /root/after.json) && [ -n "$ready" ] || ready=0
        step "$ready of $1 VMs are ready"
    done
    last=$(jq 'map(.timing.boot.guest_ready_us) | max / 1000 | floor' /root/after.json)
    agent=$(systemctl show -p InactiveExitTimestampMonotonic --value blixard-agent.service)
    compare "boot of the host to all ready" boot "$1" "$last" "<= 60"
    compare "start of the agent to all ready" agent "$1" $((last - agent / 1000)) ""
    row "$1 VM(s): started warm" "$(jq 'map(select(any(.timing.steps[]; .[0] == "template"))) | length' /root/after.json)"
    orderly=0
    for vm in $(jq -r '.[].name' /root/after.json); do
        if blixard exec "$vm" cat /root/ended </dev/null | cmp -s - "/root/boot-$vm"; then orderly=$((orderly + 1)); fi
    done
    row "$1 VM(s): had ended in good order" $orderly "$1"
}

if [ "${1:-}" = part ]; then
    shift
    exec 3>&1 >&2
    "$@"
    exit
fi

[ $# -ge 2 ] || { sed -n 's/^#   /usage: /p' "$0" >&2; exit 2; }
# shellcheck source=../tests/second-host.sh
. "$tests/second-host.sh"
package=$1 images=$2
shift 2
[ $# -gt 0 ] || set -- 30
results=$(mktemp)
# Also after a failure: an emulated host takes long for what was measured until then.
trap 'printf "\n%-64s %14s  %s\n" "" result goal; cat "$results"; rm -f "$results"' EXIT
# part FUNCTION ARGUMENT...: what fails there has shown its reason.
part() { timeout $((patience + 2400)) ssh -n rig1 "LIMIT=$patience sh $here/host.sh part $*" >>"$results"; }

part install_package "$package" "$images"
prepare_reboots
for count in $(printf '%s\n' 1 "$@" | sort -nu); do
    part grow "$count"
    reboot_host
    # The shared folders may come later than ssh.
    soon 600 on test -e "$here/host.sh" -a -e "$tests/commands.sh"
    part after_boot "$count"
done
