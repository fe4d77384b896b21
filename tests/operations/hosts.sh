# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2034,SC2154 # the files share variables
# Functions that the parts `install`, `recovery`, `removal` and `cloud` share. This file is not a part.

# together FUNCTION...: runs these functions at the same time, and fails if one of them does.
together() {
    running="" together_failed=""
    for function_name in "$@"; do
        mkdir -p "$folder/$function_name"
        folder=$folder/$function_name "$function_name" &
        running="$running $!"
    done
    for process in $running; do wait "$process" || together_failed=yes; done
    [ -z "$together_failed" ] || exit 1
}

# of_host HOST FUNCTION [ARGUMENT]...: calls a function of second-host.sh for a host other than rig0.
of_host() (
    second=$1
    shift
    . "$tests/second-host.sh"
    "$@"
)

# install_deb HOST VERSION
install_deb() {
    try on "$1" "ln -sf $packages/blixard_$2_amd64.deb ."
    try documented "$1" how-to/install.md 'sudo apt install ./blixard_VERSION_amd64.deb' "VERSION=$2"
    is "$2" on "$1" "dpkg-query -W -f '\${Version}' blixard"
}

# user_data HOST ZONE TOKEN: runs the script of docs/how-to/install-in-a-cloud.md. The token is replaced last,
# because it may contain one of the other strings.
user_data() {
    # Hosts of the lab have no disk for a pool, so that setting becomes a comment.
    if [ "$place" = rig ]; then pool=DISK_PATH=/dev/vdb; else pool='"pool="# pool'; fi
    as_written "$1" how-to/install-in-a-cloud.md BLIXARD_NODE_JOIN 250=1000 5000=20000 \
        PRIVATE_NETWORK=10.77.0.0/24 "ZONE=$2" \
        "$pool" "PACKAGE_URL=file://$packages/blixard_1.0_amd64.deb" "JOIN_TOKEN=$3"
}

# holds FILTER ARGUMENT...: whether this filter of jq is true for the output of `blixard ARGUMENT...`.
holds() {
    jq_filter=$1
    shift
    json=$(blixard -o json "$@") && printf '%s\n' "$json" | jq -e "$jq_filter"
}

is_listed() { blixard node show "$1" >/dev/null 2>&1; }
runs_vms() { on "$1" 'grep -qs . /sys/fs/cgroup/blixard/vm-*/cgroup.procs'; }
runs_no_vms() { on "$1" '! grep -qs . /sys/fs/cgroup/blixard/vm-*/cgroup.procs'; }

# new_join_token: sets the variable `token`.
new_join_token() {
    soon 120 save_join_token
    token=$(cat "$folder/token")
}
save_join_token() {
    documented rig0 how-to/add-and-remove-hosts.md 'sudo blixard cluster token create' >"$folder/token"
}
