#!/bin/sh
# Installs Blixard on the second host of a rig and reboots that host while VMs run. They must end in good
# order, lose nothing that they wrote, and run again, except for one that was started with `--restart no`.
#   reboot.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES FOLDER-OF-UNITS
set -eu
tests=$(cd "$(dirname "$0")" && pwd)
. "$tests/commands.sh"
. "$tests/second-host.sh"
folder=/tmp
# field VM NAME
field() { on "blixard inspect $1 | jq -r '.[0].$2'"; }
has_started_again() { [ "$(field web start)" -gt 1 ]; }

try on sh "$3/install.sh" "$1"
release=$(guest_kernel)
soon 300 on blixard ps
try on blixard kernel import --name default --kernel "/boot/vmlinuz-$release" --modules "/lib/modules/$release"
try on blixard image import "$2/busybox.tar" --name busybox
# The guest writes numbered lines and never syncs. It writes the last number only if it has the time to end.
# shellcheck disable=SC2016 # the guest expands it
work='[ ! -e /root/end ] || exec sleep 100000
    go=yes n=0; trap "go=" TERM
    while [ -n "$go" ]; do n=$((n + 1)); echo $n >>/root/lines; sleep 1; done
    echo $n >/root/end'
try on "blixard run -d --name web busybox sh -c '$work'"
try on blixard run -d --restart no --name never busybox sleep 100000
try on blixard wait --for ready --timeout 1000s web never
# Only a shutdown of the host stops VMs, not the unit.
try on systemctl restart blixard-guests.service
soon 120 on blixard exec web test -s /root/lines
is 1 field web start

prepare_reboots
reboot_host
soon 600 on blixard ps
# Until the agent reports that the VM has ended, the cluster shows its state before the reboot.
soon 600 has_started_again
try on blixard wait --for ready --timeout 1000s web
last=$(on blixard exec web cat /root/end) || fail "the VM had no time to end"
[ -n "$last" ] || fail "what the VM wrote last is lost"
is "$(seq "$last")" on blixard exec web cat /root/lines
is 1 field never start
case $(field never phase) in stopped | failed) ;; *) fail "a VM with --restart no runs" ;; esac
step "reboot: a VM ended cleanly with its host, lost no line and ran again"
