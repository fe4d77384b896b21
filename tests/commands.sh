# shellcheck shell=sh disable=SC2154 # the caller sets `folder`
# Functions that show commands as users type them, run them, and compare what they print. To be sourced. The
# variable `folder` must name a folder for temporary files.
start_time=$(date +%s)
# Longest time of one command of `blixard`, in seconds. A command that hangs ends with exit code 124.
longest=1800
# The sizes of VMs under `blixard dev` must not depend on the machine.
export BLIXARD_NODE_SMALL_DEFAULTS=true
blixard() { timeout --foreground -k 30 "$longest" blixard "$@"; }

# step WHAT: prints it with the seconds since the start.
step() { printf '%5d s  %s\n' $(($(date +%s) - start_time)) "$*"; }

# Shows the state of this host and of its VMs, and what they and the services of Blixard wrote last. The
# processes of `blixard dev` have shown their lines already.
report() {
    longest=60
    uptime
    free -m
    df -h /
    dmesg | tail -n 15
    journalctl -q --no-pager -n 5000 -u 'blixard*' | grep -v ' INFO request: ' | tail -n 100
    ip -br address
    nft list ruleset | head -n 400
    blixard ps -a -o wide
    blixard events | tail -n 60
    for vm in $(blixard ps -a -o name); do
        printf '\n-- %s\n' "$vm"
        blixard inspect "$vm" | jq -c '.[0] | {phase, reason, start, exit, workload, health}'
        printf -- '-- the end of its log\n'
        blixard logs --tail 30 "$vm"
        printf -- '-- the end of its console\n'
        blixard logs --tail 15 --stream console "$vm"
    done
}
fail() {
    step "failed: $*" >&2
    # What does not work shows its own error.
    (set +e; report) >&2
    exit 1
}
# Shows a command and runs it.
try() { step "\$ $*"; "$@" || fail "$*: exit code $?"; }
# is EXPECTED COMMAND...: the same, and compares what it prints.
is() {
    expected=$1
    shift
    step "\$ $*"
    printed=$("$@" 2>"$folder/errors") || fail "$*: exit code $?: $printed $(cat "$folder/errors")"
    [ "$printed" = "$expected" ] || fail "$*: printed \"$printed\" instead of \"$expected\""
}
refused() { step "\$ $*"; ! "$@" 2>&1 || fail "$* was not refused"; }
# soon SECONDS COMMAND...: repeats a command until it succeeds.
soon() {
    seconds=$1 limit=$(($(date +%s) + $1))
    shift
    step "\$ $*"
    until "$@" >"$folder/errors" 2>&1; do
        [ "$(date +%s)" -lt "$limit" ] || fail "$*: not within $seconds s: $(cat "$folder/errors")"
        sleep 1
    done
}
# has TEXT COMMAND...: whether a command prints a text. If not, shows what it prints.
has() {
    text=$1
    shift
    found=$("$@" 2>&1) || :
    case $found in *"$text"*) ;; *) printf '%s\n' "$found" | tail -n 30; return 1 ;; esac
}
page() { curl -sS -m 60 "$1"; }

# The release of this host's stock kernel for guests.
guest_kernel() { basename /lib/modules/*cloud*; }

# Imports this host's stock kernel for guests.
import_kernel() {
    release=$(guest_kernel)
    try blixard kernel import --kernel "/boot/vmlinuz-$release" --modules "/lib/modules/$release" --name default
}
