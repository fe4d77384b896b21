# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# The procedures of the manual for a cluster that runs: upgrade, shutdown, repair, backup and access.
# It leaves rig0 with the VM `steady`, rig1 as a member of its cluster, and rig2 as a cluster of its own.
. "$tests/operations/hosts.sh"

node_folder=/var/lib/blixard/node

# start_vm NAME HOST [OPTION]...: starts a VM unless it exists, and writes its name to its disk. The VM waits
# for its host, because an emulated node may need more than a lease to restart.
start_vm() {
    soon 120 create_vm "$@"
    soon 300 blixard wait --for ready --timeout 300s "$1"
    soon 120 blixard exec "$1" sh -c "echo $1 >/marker && sync"
}
create_vm() {
    vm_name=$1 vm_host=$2
    shift 2
    blixard inspect "$vm_name" || blixard run -d --name "$vm_name" --constraint "node=$vm_host" \
        --on-node-loss wait --memory 96M --disk 64M "$@" busybox sleep 100000
}

# Each boot of a VM has another id.
boot_of() { blixard exec "$1" cat /proc/sys/kernel/random/boot_id; }
save_boot() { boot_of "$1" >"$folder/boot-$1"; }
note_boots() { for vm in "$@"; do soon 120 save_boot "$vm"; done; }
kept_running() {
    for vm in "$@"; do
        soon 120 boot_of "$vm"
        is "$(cat "$folder/boot-$vm")" boot_of "$vm"
    done
}
has_booted_again() { boot_now=$(boot_of "$1") && [ "$boot_now" != "$(cat "$folder/boot-$1")" ]; }

# logged HOST SERVICE TEXT
logged() { on "$1" "journalctl -q -u blixard-$2 | grep -qF '$3'"; }

steady_runs() { start_vm steady rig0; }
pooled_runs() { start_vm pooled rig2; }
two_vms_run() {
    soon 300 cluster_is_whole
    together steady_runs pooled_runs
}

a_disk_is_in_the_pool() { try has blixard- on rig2 'dmsetup ls --target thin'; }

# rig1 is left out, because there is no newer tarball. Both versions have the same programs.
vms_outlive_an_upgrade() {
    note_boots steady pooled
    for host in rig0 rig2; do
        install_deb $host 1.1
        soon 300 cluster_is_whole
    done
    kept_running steady pooled
}

save_api_token() {
    blixard token rm "$1" >/dev/null 2>&1 || :
    documented rig0 how-to/grant-access.md 'blixard token create NAME --role user --project web' "NAME=$1" \
        >"$folder/$1"
}
# with_token NAME ARGUMENT...
with_token() {
    api_token=$(cat "$folder/$1")
    shift
    blixard -H https://10.77.0.1:7440 --token "$api_token" "$@"
}
the_level_is_raised_and_the_authority_replaced() {
    soon 120 documented rig0 how-to/upgrade.md 'blixard cluster raise-level'
    soon 60 holds '.feature_level == .feature_level_known' cluster status
    soon 60 save_api_token before-rotation
    soon 60 with_token before-rotation -p web ps
    # Emulated hosts may need longer than the command waits, which is exit code 6.
    documented rig0 how-to/manage-keys.md \
        'blixard cluster rotate-authority' || [ $? = 6 ] || fail "rotate-authority"
    soon 300 holds '.rotating == false' cluster status
    soon 60 save_api_token after-rotation
    soon 60 with_token after-rotation -p web ps
    refused with_token after-rotation -p default ps
    refused with_token before-rotation -p web ps
}

damaged_files_are_replaced() {
    soon 300 cluster_is_whole
    try on rig1 "systemctl stop blixard-node
        rm -rf $node_folder/raft.damaged $node_folder/raft/log.journal
        systemctl start --no-block blixard-node"
    mentions how-to/repair.md $node_folder/raft.damaged
    soon 300 on rig1 "[ -d $node_folder/raft.damaged ]"
    try logged rig1 node 'what this node has stored is damaged'
    soon 300 on rig1 'blixard inspect steady'
    soon 300 cluster_is_whole
}

stop_vms_of() {
    try documented "$1" how-to/reboot-hosts.md \
        'sudo /usr/libexec/blixard/blixard-agent --config /etc/blixard/agent.toml shutdown'
    try runs_no_vms "$1"
}
is_off() { ! ping -q -c 3 -W 5 "$1"; }
# All of these hosts are off before the first one is switched on.
switch_off_and_on() {
    for host in "$@"; do
        of_host "$host" prepare_reboots
        of_host "$host" boot_id >"$folder/last-boot-$host" || fail "ssh $host: exit code $?"
        # The host may be off before ssh has the exit code.
        documented "$host" how-to/reboot-hosts.md \
            'sudo systemctl poweroff' || [ $? = 255 ] || fail "poweroff of $host"
    done
    for host in "$@"; do soon 1200 is_off "$host"; done
    for host in "$@"; do echo "rig-switch-on $host" >/dev/ttyS0; done
    for host in "$@"; do of_host "$host" wait_for_boot "$(cat "$folder/last-boot-$host")"; done
}
# rig0 runs this script, so only its node and agent are away while the others are off.
vms_return_after_a_shutdown_of_the_cluster() {
    try systemctl start blixard-agent blixard-node
    note_boots steady pooled
    soon 60 documented rig0 how-to/troubleshoot.md 'blixard update --restart after-boot VM' VM=steady
    soon 60 documented rig0 how-to/reboot-hosts.md 'blixard node reboot --for 2h a b c' "a b c=$hosts"
    soon 60 holds 'all(.expected_by_ms)' node ls
    for host in $hosts; do stop_vms_of "$host"; done
    try systemctl stop blixard-node blixard-agent
    switch_off_and_on rig1 rig2
    try systemctl start blixard-agent blixard-node
    for vm in steady pooled; do
        soon 600 has_booted_again $vm
        is $vm blixard exec $vm cat /marker
    done
    soon 300 cluster_is_whole
}

one_of_three_voters_continues() {
    note_boots steady
    for host in rig1 rig2; do try on $host 'systemctl stop blixard-node'; done
    try as_written rig0 how-to/repair.md --force-new-cluster
    soon 120 holds '.voters == ["rig0"] and .leader == "rig0"' cluster status
    # rig2 stays listed, because it has a VM.
    try holds '(map(.name) | sort) == ["rig0", "rig2"]' node ls
    soon 60 blixard token create --replace --role viewer after-recovery
    try holds .restored cluster status
    refused blixard cluster restore finish
    soon 120 documented rig0 how-to/repair.md 'blixard cluster restore finish --without NODE' \
        'NODE=rig1 --without rig2'
    kept_running steady
}

a_backup_is_made() {
    try as_written rig0 how-to/back-up.md '-czf node.tar.gz'
    is 600 stat -c %a /root/node.tar.gz
    tar -tzf /root/node.tar.gz >"$folder/backup"
    try grep -q '^node/identity/.' "$folder/backup"
    try test -d $node_folder/secret-keys
    refused grep -e secret-keys -e blixard.reserve "$folder/backup"
    is 600 stat -c %a /root/images.tar
    digest=$(blixard inspect steady | jq -r '.[0].image_digest')
    try has "agent/blobs/${digest#sha256:}" tar -tf /root/images.tar
}

the_backup_is_restored() {
    start_vm newer rig0 -v fresh:/data
    try blixard exec newer sh -c 'echo fresh >/data/marker && sync'
    note_boots steady newer
    rm -rf $node_folder/raft.old
    try as_written rig0 how-to/back-up.md '-xzf node.tar.gz'
    try as_written rig0 how-to/back-up.md '-xf images.tar'
    kept_running steady newer
    try test -d $node_folder/raft.old/audit
}

# This replaces `holds` for the rest of a step. Only the node of rig0 runs.
use_prometheus() {
    . "$tests/operations/alerts/prometheus.sh"
    . "$tests/operations/alerts/tools.sh"
    hosts=rig0
}
the_restore_causes_an_alert() {
    use_prometheus
    monitor_hosts
    fires ClusterRestored
    shows newer rig0 'blixard cluster restore status'
}

the_restore_is_finished() {
    try holds 'any(.differences[]; .name == "newer")' cluster restore status
    # The node of rig2 is still stopped.
    refused blixard cluster restore finish
    try blixard node down --force rig2
    try as_written rig0 how-to/back-up.md 'cluster restore finish'
    try holds '.restored | not' cluster status
    soon 300 blixard restart newer
    is "$(printf 'newer\nfresh')" blixard exec newer cat /marker /data/marker
    try blixard rm -f newer
}

the_alert_of_the_restore_ends() {
    use_prometheus
    awaited 120 "blixard_cluster_restored == 0 unless on () $(firing ClusterRestored)"
    end_monitoring
    soon 120 boot_of steady
}

has_the_kept_disk() {
    on rig2 "blixard volume ls --kept -o json | jq -e 'any(.vm_name == \"pooled\" and .stays)'"
}
a_host_without_its_node_folder_is_released() {
    if runs_vms rig2; then
        try on rig2 "systemctl stop blixard-node; rm -rf $node_folder; systemctl start blixard-node"
        soon 120 logged rig2 node 'VMs of another cluster'
        soon 120 has 'another cluster' documented rig2 how-to/repair.md \
            'sudo curl --unix-socket /run/blixard/node.sock http://node/v1/health'
        try runs_vms rig2
    fi
    try as_written rig2 how-to/repair.md 'agent.toml release'
    soon 300 has_the_kept_disk
    soon 60 runs_no_vms rig2
}

# The metadata is intact here. The part `repairs` runs the commands on damaged metadata.
the_pool_is_checked() {
    try as_written rig2 how-to/use-a-thin-pool.md thin_check
    soon 120 has 'thin pool on /dev/vdb' on rig2 'blixard doctor'
    soon 120 has_the_kept_disk
}

the_dead_node_is_removed_and_another_joins_again() {
    if is_listed rig2; then
        try documented rig0 how-to/add-and-remove-hosts.md 'blixard node rm --lost NAME' 'NAME=rig2 --yes'
    fi
    if ! is_listed rig1; then
        try on rig1 "rm -rf $node_folder.old"
        new_join_token
        try as_written rig1 how-to/repair.md node.old "TOKEN=$token"
    fi
    soon 120 holds '(map(.name) | sort) == ["rig0", "rig1"] and all(.status == "up")' node ls
    soon 120 on rig1 'blixard inspect steady'
}

socket_access_limits_a_group() {
    try groupadd -f web-team
    id ben >/dev/null 2>&1 || try useradd -G blixard,web-team ben
    entry=$(block how-to/grant-access.md '[[socket-access]]')
    grep -q web-team /etc/blixard/node.toml || printf '%s\n' "$entry" >>/etc/blixard/node.toml
    try systemctl restart blixard-node
    soon 60 sudo -u ben blixard -p web ps
    is 7 sh -c 'sudo -u ben blixard inspect steady >&2; echo $?'
    # A user without an entry keeps all rights.
    try sudo -u anna blixard inspect steady
}

the_settings_for_registries_are_valid() {
    blixard cluster ca >"$folder/registry-ca.pem"
    block how-to/configure-registries.md \
        '[registries]' "/etc/blixard/registry-ca.pem=$folder/registry-ca.pem" \
        >"$folder/registries.toml"
    try /usr/libexec/blixard/blixard-node --config "$folder/registries.toml" --check-config
}
