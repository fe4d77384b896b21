# shellcheck shell=sh disable=SC2034,SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# Functions that the parts hardening, troubleshooting and tuning share. To be sourced after common.sh.

# configure HOST FILE BEGINNING [END]: puts lines before and after those that a file in /etc/blixard had at
# first. Each call replaces the lines of the one before.
configure() {
    settings_file=/etc/blixard/$2
    step "$settings_file of $1 gets: $3 ${4:-}"
    original=$(on "$1" "touch $settings_file
        [ -e $settings_file.original ] || cp -p $settings_file $settings_file.original
        cat $settings_file.original")
    on "$1" "echo $(printf '%s\n' "$3" "$original" "${4:-}" | base64 -w 0) | base64 -d >$settings_file"
}

# restore_settings HOST: undoes `configure`. It restarts no service.
restore_settings() {
    try on "$1" 'for file in /etc/blixard/*.original; do [ ! -e $file ] || mv $file ${file%.original}; done'
}

# restart_node HOST: also waits until the node has a leader again.
restart_node() {
    try on "$1" 'systemctl restart blixard-node'
    soon 120 on "$1" 'curl -sSf --unix-socket /run/blixard/node.sock http://node/health/ready'
    soon 120 cluster_is_whole
}

lead_from_rig0() {
    holds '.leader == "rig0"' blixard cluster status -o json >/dev/null ||
        try blixard cluster transfer-leader rig0
}

# log_of HOST SERVICE: prints what the service has logged since its last start.
log_of() { on "$1" "journalctl -q -o cat _SYSTEMD_INVOCATION_ID=\$(systemctl show -P InvocationID $2)"; }

# lacks TEXT COMMAND...: whether a command succeeds and does not print a text.
lacks() {
    unwanted=$1
    shift
    said=$("$@" 2>&1) || { printf '%s\n' "$said" | tail -n 30; return 1; }
    ! printf '%s\n' "$said" | grep -F -- "$unwanted"
}

# exits_with CODE COMMAND...
exits_with() {
    wanted_code=$1 exit_code=0
    shift
    step "\$ $*"
    "$@" || exit_code=$?
    [ "$exit_code" = "$wanted_code" ] || fail "$*: exit code $exit_code instead of $wanted_code"
}

# holds FILTER COMMAND...: whether a filter of jq is true for what a command prints. If not, shows that.
holds() {
    filter=$1
    shift
    json=$("$@") || return
    [ "$(printf '%s\n' "$json" | jq "$filter")" = true ] || { printf '%s\n' "$json"; return 1; }
}

# vm_is VM FILTER: the same for a VM.
vm_is() { holds ".[0] | $2" blixard inspect "$1"; }
# field_of VM FILTER
field_of() { blixard inspect "$1" | jq -er ".[0] | $2"; }
# A filter for the output of `inspect` on the node of the VM.
is_warm='any(.[0].timing.steps[]; .[0] == "template")'

# remove_vms NAME...: those that exist.
remove_vms() {
    for old_vm in $(blixard ps -a -o name); do
        case " $* " in *" $old_vm "*) try blixard rm -f "$old_vm" ;; esac
    done
}

# run_vm NAME HOST ARGUMENT...: replaces a VM. All have the same size, so that they share a template.
run_vm() {
    new_vm=$1 its_host=$2
    shift 2
    remove_vms "$new_vm"
    try blixard run -d --name "$new_vm" --constraint "node=$its_host" -m 128M --disk 64M "$@"
}

# with_token TOKEN ARGUMENT...: runs blixard through the TLS port of rig0.
with_token() {
    (
        export BLIXARD_HOST=https://10.77.0.1:7440 BLIXARD_TOKEN="$1"
        shift
        blixard "$@"
    )
}

# ten_requests ADDRESS TOKEN: prints the bodies and statuses. `blixard` would wait and try again.
ten_requests() {
    blixard cluster ca >"$folder/ca.crt"
    # shellcheck disable=SC2046 # a list of words
    curl -sS -m 60 --cacert "$folder/ca.crt" -H "Authorization: Bearer $2" -w '\nstatus %{http_code}\n' \
        $(for _ in 1 2 3 4 5 6 7 8 9 10; do echo "https://$1:7440/v1/kernels"; done)
}

# start_server HOST: runs server.py at port 5000. It writes the requests that it gets to `requests`.
requests=/var/tmp/operations-requests
start_server() {
    stop_server "$1"
    try on "$1" "systemd-run -q --collect --unit operations-server \
        python3 /opt/source/tests/operations/server.py $requests"
    soon 60 on "$1" 'curl -sSf -m 10 http://127.0.0.1:5000/page'
}
stop_server() { on "$1" "systemctl stop operations-server 2>/dev/null || :; rm -f $requests"; }

# guest_gets VM ADDRESS: prints the page of server.py at this address, or `nothing`. busybox 1.35 of Debian
# crashes with `wget -T`.
guest_gets() { blixard exec "$1" sh -c "timeout 5 wget -q -O - http://$2:5000/page || echo nothing"; }

# vhost_workers HOST: prints how many nics the host's kernel serves. Since Linux 6.4 their workers are threads
# of the VMMs.
vhost_workers() { on "$1" 'ps -eLo comm | grep -c "^vhost-[0-9]" || :'; }

# remove_table HOST NAME: removes a packet filter of the test, if it exists.
remove_table() { on "$1" "nft 'add table inet $2; delete table inet $2'"; }

# add_table HOST NAME HOOK RULES: replaces it.
add_table() {
    remove_table "$1" "$2"
    try on "$1" "nft 'table inet $2 { chain of_test { type filter hook $3 priority 0; $4; }; }'"
}
