# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# The removal of the manual, in another way on each host. tests/package.sh checks that VMs return with
# the package.
. "$tests/operations/hosts.sh"

a_node_leaves_the_cluster() {
    ! is_listed rig1 || try documented rig0 how-to/add-and-remove-hosts.md 'blixard node rm NAME' NAME=rig1
    try holds 'all(.name != "rig1")' node ls
}

# Without `--address`, `cluster init` takes the address of the default route. In the rig that route does not
# lead to the other hosts, so this step changes it on the host that has left.
a_cluster_begins_without_an_address() {
    a_node_leaves_the_cluster
    try on rig1 'systemctl stop blixard-node; rm -rf /var/lib/blixard/node; systemctl start blixard-node'
    soon 120 on rig1 'blixard ps'
    try on rig1 'ip route replace default via 10.77.0.1 dev eth1'
    # shellcheck disable=SC2016 # the prompt in the manual
    try documented rig1 how-to/add-and-remove-hosts.md 'a$ sudo blixard cluster init' 'a$ ='
    try on rig1 'ip route replace default via 10.0.2.2 dev eth0'
    is 10.77.0.2:7440 on rig1 "blixard node ls -o json | jq -r '.[].address'"
    soon 120 curl -fsSk -m 20 https://10.77.0.2:7440/health/live
}

# Programs, services and networks are gone, and the data is still there.
is_removed() {
    is "" on "$1" "ls -d /usr/bin/blixard /usr/libexec/blixard /sys/fs/cgroup/blixard 2>/dev/null || :
        pgrep -l '^blixard' || :
        systemctl list-units --plain --no-legend 'blixard*'
        ip -o link | grep -E 'bx[-vmw]' || :
        nft list tables | grep blixard || :"
    try on "$1" 'ls /var/lib/blixard/node/raft /var/lib/blixard/agent /etc/blixard/node.toml'
}

# Data, settings, users, groups and reserved ids are gone.
is_purged() {
    is "" on "$1" 'ls -d /var/lib/blixard /etc/blixard 2>/dev/null || :
        grep ^blixard /etc/passwd /etc/group /etc/subuid /etc/subgid || :'
}

# A repeated step leaves out what an earlier attempt has finished.
has_data() { on "$1" '[ -d /var/lib/blixard ]'; }

with_apt() {
    if has_data rig0; then
        disks=$(ls /var/lib/blixard/agent/volumes)
        try documented rig0 how-to/install.md 'apt remove blixard'
        is_removed rig0
        for disk in $disks; do try test -e "/var/lib/blixard/agent/volumes/$disk"; done
        try documented rig0 how-to/install.md 'apt purge blixard'
        for disk in $disks; do try test -e "/var/lib/blixard/agent/volumes/$disk"; done
        try as_written rig0 how-to/install.md userdel
    fi
    is_purged rig0
}

with_the_script() {
    script='install.sh=sh blixard-1.0-x86_64/install.sh'
    if has_data rig1; then
        try documented rig1 how-to/install.md 'install.sh --remove' "$script"
        is_removed rig1
    fi
    try on rig1 'rm -rf /var/lib/blixard'
    try documented rig1 how-to/install.md 'install.sh --purge' "$script"
    is_purged rig1
}

# tests/package.sh runs these commands after `dnf remove`. Here the host has a thin pool, and the group has a
# member.
by_hand() {
    if has_data rig2; then
        try on rig2 'id anna || useradd -G blixard anna'
        try documented rig2 how-to/install.md 'apt remove blixard'
        is_removed rig2
        try as_written rig2 how-to/install.md userdel
        # The pool stays on its device.
        refused on rig2 'cmp -n 16M /dev/vdb /dev/zero'
    fi
    is_purged rig2
    try documented rig2 how-to/install.md 'sudo blkdiscard DEVICE' DEVICE=/dev/vdb
    try on rig2 'cmp -n 16M /dev/vdb /dev/zero'
}
