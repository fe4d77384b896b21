# shellcheck shell=sh disable=SC2154 # the files share variables
# Faults of a host and of its services.

stopped_agent_and_netd() {
    on_others 'systemctl start blixard-netd.socket blixard-agent'
    quiet AgentDown HostProblems
    try on rig1 'systemctl stop blixard-agent'
    # An agent looks for netd when it starts, and then once a minute.
    try on rig2 'systemctl stop blixard-netd.socket blixard-netd
        systemctl restart --job-mode=ignore-dependencies blixard-agent'

    fires AgentDown rig1
    shows Stopped rig1 'journalctl -u blixard-agent -n 50'
    runbook rig1 'systemctl restart blixard-agent'
    shows /dev/kvm rig1 'blixard doctor'

    fires HostProblems rig2
    shows 'netd cannot be reached' rig2 "curl --unix-socket $node_socket http://localhost/v1/health"
    shows /dev/kvm rig2 'blixard doctor'
    shows Started rig2 'journalctl -u blixard-agent -u blixard-netd -n 50'
    runbook rig2 'systemctl start blixard-netd.socket'
    quiet AgentDown HostProblems
}

log_drop_in=/run/systemd/system/blixard-node.service.d/alerts.conf
netd_drop_in=/run/systemd/system/blixard-netd.service.d/alerts.conf
netd_toml=/etc/blixard/netd.toml

restore_log_and_traces() {
    stop_client rig1
    stop_client rig2
    on rig2 "if [ -e $log_drop_in ]; then rm $log_drop_in; systemctl daemon-reload; fi
        if grep -q '^alerts-log ' /proc/mounts; then umount -l /var/log; fi
        if [ -e $netd_drop_in ]; then
            sed -i '/# alerts\$/d' $netd_toml
            rm $netd_drop_in; systemctl daemon-reload; systemctl restart blixard-netd
        fi"
    try on_others "$(without_settings telemetry)"
    soon 120 cluster_is_whole
}

# log_alert PROGRAM: prints the query for the alert about this service of rig2. The node's name is empty.
log_alert() { firing LogLinesLost rig2 | sed "s/}\$/,program='$1'}/"; }

# At the level `info`, netd logs a line for each reload.
reload_netd() {
    documented rig2 how-to/change-settings.md 'sudo systemctl reload SERVICE' SERVICE=blixard-netd
}
netd_loses_lines() { reload_netd && holds "$(log_alert netd)"; }
netd_loses_no_lines() { reload_netd && holds "count(up == 1) == 3 unless on () $(log_alert netd)"; }

# rig1 has no collector at its endpoint. Node and netd of rig2 log to a small file system, which fills up.
# They share a file, because netd alone would take long to fill the last page of its own.
lost_log_lines_and_spans() {
    restore_log_and_traces
    quiet LogLinesLost TracesLost
    add_settings rig1 telemetry '[traces]' 'endpoint = "http://127.0.0.1:4318"'
    add_settings rig2 telemetry '[log]' 'level = "info"'
    try on rig2 "mount -t tmpfs -o size=1m,mode=755 alerts-log /var/log
        mkdir -p ${log_drop_in%/*} ${netd_drop_in%/*}
        printf '[Service]\nStandardError=append:/var/log/blixard.log\n' >$log_drop_in
        cp $log_drop_in $netd_drop_in
        systemctl daemon-reload
        systemctl restart blixard-netd"
    try on_others 'systemctl restart blixard-node'
    start_client rig1 http://localhost/v1/nodes
    start_client rig2 http://localhost/v1/nodes
    refused on rig2 'cat /dev/zero >/var/log/filler'

    fires LogLinesLost rig2
    awaited 120 "$(log_alert '')"
    soon 120 netd_loses_lines
    runbook rig2 'systemctl status systemd-journald'
    shows 100% rig2 'df /var/log'
    # The file system is still full, so only the new level can end the alert about netd.
    mentions runbooks.md 'If another service logs too much, lower the level in its file'
    try on rig2 "echo 'log.level = \"warn\" # alerts' >>$netd_toml"
    soon 120 netd_loses_no_lines
    try on rig2 'rm /var/log/filler'
    add_settings rig2 telemetry '[log]' 'level = "warn"'
    shows log.level rig2 'blixard config reload'

    fires TracesLost rig1
    try holds 'blixard_trace_spans_total{result="failed"} > 0'
    shows 'cannot export traces' rig1 'journalctl -u blixard-node'
    quiet LogLinesLost
    restore_log_and_traces
    quiet TracesLost
}

# The disk of rig1 takes no writes for one second in every two.
slow_disk() {
    stop_unit rig1 alerts-freezer
    stop_client rig0
    try blixard cluster transfer-leader rig0
    quiet SlowDisk
    start_client rig0 "$quota" "-X PUT --json '{}'"
    try on rig1 "systemd-run -q --collect --unit alerts-freezer -p 'ExecStopPost=-/sbin/fsfreeze -u /' \
        sh -c 'while fsfreeze -f /; do sleep 1; fsfreeze -u /; sleep 1; done'"

    fires SlowDisk rig1
    stop_unit rig1 alerts-freezer
    stop_client rig0
    runbook rig1 'journalctl -k' >/dev/null
    quiet SlowDisk
}

disk_filler=/var/lib/alerts-filler
old_watermark=/run/alerts-min-free-kbytes

restore_disk_and_memory() {
    on rig1 "rm -f $disk_filler"
    on rig2 "[ ! -e $old_watermark ] || cat $old_watermark >/proc/sys/vm/min_free_kbytes
        rm -f $old_watermark"
}

restore_nodes_and_images() {
    if [ -s "$folder/alerts-policy.json" ]; then
        try curl -fsS -o /dev/null --unix-socket "$node_socket" -X PUT --json "@$folder/alerts-policy.json" \
            http://localhost/v1/nodes/rig2/policy
        rm "$folder/alerts-policy.json"
    fi
    try blixard node uncordon rig1 rig2
    blixard image inspect busybox >/dev/null 2>&1 || try blixard image import --common /opt/images/busybox.tar
    ! blixard image inspect alerts-new >/dev/null 2>&1 || try blixard image rm alerts-new
}

full_disk_and_memory() {
    restore_disk_and_memory
    restore_nodes_and_images
    quiet NodeDiskFull VolumesFull ImagesMissing HostMemoryLow
    # An image is copied to a host only if 256 MiB stay free.
    try on rig1 "fallocate -l \$((\$(df -m --output=avail /var/lib/blixard | tail -n 1) - 200))M $disk_filler"
    # The kernel keeps 1.5 times this much free, so no memory is left for programs. Filling the memory instead
    # would take gigabytes of the machine that runs the rig.
    try on rig2 "cat /proc/sys/vm/min_free_kbytes >$old_watermark
        awk '/^MemAvailable/ { print int(\$2 * 2 / 3) }' /proc/meminfo >/proc/sys/vm/min_free_kbytes"

    fires HostMemoryLow rig2
    try curl -fsS -o "$folder/alerts-policy.json" --unix-socket "$node_socket" \
        http://localhost/v1/nodes/rig2/policy
    runbook rig0 'blixard node cordon NODE' NODE=rig2
    runbook rig0 'blixard stats' 'stats=stats --no-stream'
    runbook rig0 'blixard node drain NODE' NODE=rig2
    runbook rig0 'blixard node set --reserve-memory SIZE NODE' SIZE=1G NODE=rig2

    fires VolumesFull rig1
    runbook rig0 'blixard node cordon NODE' NODE=rig1
    runbook rig0 'blixard volume ls --kept'
    runbook rig0 'blixard snapshot ls'
    fires NodeDiskFull rig1
    shows busybox rig1 'blixard image prune --all' 'prune=prune --force'

    # No host has the content of this image from an earlier run.
    date +%s%N >"$folder/alerts-time"
    cp /opt/images/busybox.tar "$folder/alerts-new.tar"
    tar -C "$folder" -rf "$folder/alerts-new.tar" alerts-time
    try blixard image import "$folder/alerts-new.tar"
    fires ImagesMissing rig1
    shows 'free bytes are too few' rig1 'journalctl -u blixard-node'

    restore_disk_and_memory
    quiet NodeDiskFull VolumesFull ImagesMissing HostMemoryLow
    restore_nodes_and_images
}
