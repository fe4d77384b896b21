# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# The numbered steps of docs/how-to/install-in-a-cloud.md, from the first host on. It needs hosts without
# Blixard, so it runs after the part `removal`.
. "$tests/operations/hosts.sh"

the_first_host_creates_a_cluster() {
    [ ! -e /usr/bin/blixard ] || fail "rig0 has Blixard already: run the part removal first"
    try user_data rig0 a ''
    soon 120 holds '.voters == ["rig0"] and .lease_ms == 20000' cluster status
    soon 400 documented rig0 how-to/install-in-a-cloud.md 'sudo blixard kernel import'
    try blixard kernel inspect default
}

a_further_host_joins() {
    new_join_token
    try user_data rig1 b "$token"
    soon 120 holds '(map(.labels.zone) | sort) == ["a", "b"] and all(.status == "up")' node ls
    try has rig1 documented rig0 how-to/install-in-a-cloud.md 'sudo blixard node ls'
    soon 300 documented rig0 how-to/install-in-a-cloud.md 'sudo blixard doctor --cluster'
}

a_host_is_drained_and_removed() {
    try documented rig0 how-to/install-in-a-cloud.md 'blixard node drain NAME' NAME=rig1
    try documented rig0 how-to/install-in-a-cloud.md 'blixard node rm NAME' NAME=rig1
    try holds 'map(.name) == ["rig0"]' node ls
}
