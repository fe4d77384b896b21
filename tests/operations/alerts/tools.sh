# shellcheck shell=sh disable=SC2034,SC2154 # the files share variables
# What several steps need: commands of the runbooks, settings, requests and VMs.
node_toml=/etc/blixard/node.toml
node_socket=/run/blixard/node.sock
quota=http://localhost/v1/projects/alerts/quota

# runbook HOST COMMAND [PLACEHOLDER=VALUE]...: runs a command of the runbooks, which must succeed.
runbook() {
    runbook_host=$1
    shift
    documented "$runbook_host" runbooks.md "$@" || fail "$1: exit code $?"
}

# shows TEXT HOST COMMAND [PLACEHOLDER=VALUE]...: the same for a command that must print a text. Its exit code
# is ignored, because `systemctl status` and `blixard doctor` report a fault with it.
shows() {
    shown_text=$1 runbook_host=$2
    shift 2
    mentions runbooks.md "$1"
    (documented "$runbook_host" runbooks.md "$@") >"$folder/shown" || :
    grep -qF -- "$shown_text" "$folder/shown" ||
        fail "$1 has no \"$shown_text\": $(tail -n 30 "$folder/shown")"
}

# add_settings HOST MARK LINE...: appends lines to node.toml, in place of earlier ones with this mark.
add_settings() {
    settings_host=$1 mark="# alerts $2"
    shift 2
    marked=$(printf '%s\n' "$@" | sed "s/\$/ $mark/")
    on "$settings_host" "sed -i '/$mark\$/d' $node_toml; echo '$marked' >>$node_toml"
}

# without_settings MARK: prints a script that removes these lines and restarts the node, if there are any.
without_settings() {
    echo "if grep -q '# alerts $1\$' $node_toml; then
        sed -i '/# alerts $1\$/d' $node_toml; systemctl restart blixard-node; fi"
}

# on_others SCRIPT: runs it on rig1 and rig2 at once.
on_others() { (hosts="rig1 rig2" && on_all "$1"); }

stop_unit() { on "$1" "! systemctl -q is-active $2 || systemctl stop $2"; }

# start_client HOST URL [OPTIONS]: repeats a request to the node of the host, up to twice a second. curl does
# not send the fragment of a URL, so a range in it only counts the requests.
start_client() {
    on "$1" "systemd-run -q --collect --unit alerts-client -p StandardOutput=null \
        curl -s --rate 2/s --unix-socket $node_socket ${3:-} '$2#[1-10000]'"
}
stop_client() { stop_unit "$1" alerts-client; }

# write_log COUNT: adds so many entries to the Raft log. An empty quota leaves nothing in the state.
write_log() {
    curl -fsS --retry 3 --parallel --parallel-immediate --parallel-max 32 --no-progress-meter \
        --unix-socket "$node_socket" -X PUT --json '{}' "$quota#[1-$1]" >/dev/null
}

# run_vm NAME HOST ARGUMENTS...: `blixard run` for a VM that can run only on this host.
run_vm() {
    vm_name=$1 vm_host=$2
    shift 2
    try blixard run -d --name "$vm_name" -l test=alerts --constraint "node=$vm_host" --restart no "$@"
}

remove_vms() {
    vm_names=$(blixard ps -a -o name -l test=alerts)
    # shellcheck disable=SC2086 # a list of names
    [ -z "$vm_names" ] || try blixard rm -f $vm_names
}
