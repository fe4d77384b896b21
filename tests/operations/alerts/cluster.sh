# shellcheck shell=sh
# Faults of nodes and of the cluster.

elects_again() {
    blixard cluster transfer-leader
    # Prometheus counts only the terms that it has seen.
    sleep 1
    holds "$(firing FrequentElections)"
}

elections_and_a_crash() {
    quiet FrequentElections NodeCrashed
    soon 120 elects_again
    fires FrequentElections
    runbook rig0 'blixard cluster transfer-leader NODE' NODE=rig0

    try on rig2 'systemctl kill -s KILL blixard-node'
    fires NodeCrashed rig2
    shows 'status=9/KILL' rig2 'journalctl -u blixard-node'
    # The exit code is 1 if no line matches.
    documented rig2 runbooks.md 'journalctl -k -g oom' || [ $? = 1 ] || fail 'journalctl cannot search'
    soon 120 cluster_is_whole
}

# The shortened rule needs six starts within a minute. The unit of netd has no start limit.
restarts_netd_again() {
    on rig1 'for _ in 1 2 3; do systemctl restart blixard-netd; done' &&
        holds "$(firing NodeCrashed rig1) and on (program) blixard_service_starts_total{program='netd'}"
}

restarted_service() {
    # The alert about the node's crash in the previous step may still fire. It has no label `program`.
    awaited 120 "count(up == 1) == 3 unless on () ALERTS{alertname='BlixardNodeCrashed',program!=''}"
    soon 120 restarts_netd_again
    fires NodeCrashed rig1
    shows Stopped rig1 'journalctl -u blixard-PROGRAM' PROGRAM=netd
    # A panic would cause the same alert.
    try holds "blixard_service_panics_total{instance='$(address_of rig1):9440',program='netd'} == 0"
}

start_nodes() {
    try on_others 'systemctl start blixard-node'
    soon 180 cluster_is_whole
}

remove_waiting_vm() {
    remove_vms
    # A VM that returns to a node that was down may leave its first disk there.
    for disk in $(blixard volume ls --kept | awk '$2 == "alerts-waiting" { print $1 }'); do
        try blixard volume rm "$disk"
    done
}

lost_node() {
    start_nodes
    remove_waiting_vm
    try blixard cluster transfer-leader rig0
    quiet NodeUnreachable NodeDown VmsWaiting ReplicationLag
    run_vm alerts-waiting rig2 --wait none busybox sleep 100000
    try on rig2 'systemctl stop blixard-node'
    try write_log 5100

    fires NodeUnreachable rig2
    shows inactive rig2 'systemctl status blixard-node'
    shows Stopped rig2 'journalctl -u blixard-node -n 50'
    fires NodeDown
    fires ReplicationLag
    fires VmsWaiting
    shows down rig0 'blixard node ls'
    shows alerts-waiting rig0 'blixard ps -f node=NODE' NODE=rig2
    shows rig2 rig0 'blixard inspect VM' VM=alerts-waiting
    runbook rig0 'blixard node down --force NODE' NODE=rig2

    start_nodes
    quiet NodeUnreachable NodeDown VmsWaiting ReplicationLag
    # The next step needs a node that has caught up.
    awaited 180 'max(blixard_peer_replication_lag_entries) < 100'
    remove_waiting_vm
}

# rig0 keeps running, so it still remembers the last leader.
lost_majority() {
    stop_client rig0
    start_nodes
    quiet NoLeader LeaseLost ApiErrors
    start_client rig0 'http://localhost/v1/cluster?linearizable=true'
    try on_others 'systemctl stop blixard-node'

    fires NoLeader rig0
    shows rig2 rig0 'blixard cluster status'
    fires ApiErrors rig0
    try holds 'blixard_requests_total{route="/v1/cluster",status="503"}'
    fires LeaseLost rig0
    try holds 'blixard_lease_majority_reachable == 0'

    start_nodes
    quiet NoLeader LeaseLost ApiErrors
    stop_client rig0
}

identity=/var/lib/blixard/node/identity

# A node checks its certificate after each change of the state.
set_clock_of_rig2() {
    try on rig2 "date -s @$(($(date +%s) - $1))"
    try write_log 1
}

# A node whose clock is 80 days behind makes itself a certificate that has 10 days left. When its clock is
# right again it must renew that certificate, but it cannot store a new one.
failed_renewal() {
    on rig2 "chmod u+w $identity"
    set_clock_of_rig2 0
    try blixard cluster transfer-leader rig0
    quiet CertificateExpiring
    set_clock_of_rig2 $((80 * 24 * 3600))
    awaited 60 'blixard_certificate_expiry_timestamp_seconds - time() < 11 * 24 * 3600'
    try on rig2 "chmod u-w $identity"
    set_clock_of_rig2 0

    soon 60 on rig2 'journalctl -u blixard-node -n 20 | grep "cannot renew"'
    fires CertificateExpiring rig2
    shows "cannot renew this node's certificate" rig2 'journalctl -u blixard-node'
    runbook rig2 'ls -ld /var/lib/blixard/node/identity'
    try on rig2 "chmod u+w $identity"
    quiet CertificateExpiring
    soon 120 cluster_is_whole
}

blocked_tunnel() {
    # The lab uses this machine's kernel, which may lack WireGuard.
    if blixard cluster mesh | grep -q 'has no WireGuard'; then try blixard cluster mesh --trusted-network; fi
    awaited 120 "count(blixard_mesh_paths{state='working'} == 2) == 3"
    unblock='nft "add table inet blocked; delete table inet blocked"'
    try on rig2 "$unblock"
    quiet MeshPathBroken
    try on rig2 "nft 'table inet blocked { chain c { type filter hook input priority 0;
        ip saddr $(address_of rig1) udp dport { 4797, 4798 } drop; }; }'"

    fires MeshPathBroken rig2
    shows 'no packet gets through from rig1 to rig2' rig0 'blixard doctor --cluster'
    try on rig2 "$unblock"
    quiet MeshPathBroken
}
