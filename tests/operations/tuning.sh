# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# docs/how-to/tune.md. Settings and VMs go to rig2, which has a thin pool in the rig.
. "$tests/operations/checks.sh"

advice() {
    its_host=$1
    shift
    documented "$its_host" how-to/tune.md "$@"
}
# names TEXT...: fails unless the page has each of these as code.
names() { for code in "$@"; do mentions how-to/tune.md "\`$code\`"; done; }
metrics() { on rig2 'curl -sSf --unix-socket /run/blixard/node.sock http://node/metrics'; }

host_settings() {
    huge_pages=/sys/kernel/mm/transparent_hugepage/enabled
    names madvise never
    try on rig2 "echo never >$huge_pages; echo 32768 >/proc/sys/kernel/pid_max"
    try has 'never used: VMs are slower' advice rig2 'sudo blixard doctor'
    try on rig2 "echo madvise >$huge_pages"
    try lacks 'never used' advice rig2 'sudo blixard doctor --fix'
    is 4194304 on rig2 'cat /proc/sys/kernel/pid_max'
}

# The interval is lower than the default, so that the test need not wait for a reading.
with_server='metrics.device-vms = 0
    metrics.interval-ms = 3000
    traces.endpoint = "http://127.0.0.1:5000"
    traces.sample-ratio = 0.0
    registries.plain-http = ["localhost:5000"]
    registries.mirrors = { "localhost:5000" = ["http://localhost:5000/mirror/"] }'

service_settings() {
    remove_vms first limited cold copy
    names templates templates_mib metrics.device-vms metrics.interval-ms traces.sample-ratio election-timeout
    try on_all 'grep -x "election-timeout = 1000" /etc/blixard/node.toml'
    start_server rig2
    configure rig2 agent.toml 'templates = 16
        templates_mib = 8192'
    try on rig2 'systemctl restart blixard-agent'
    configure rig2 node.toml "$with_server"
    restart_node rig2

    # The collector gets the request that asks for a trace, and not the one before it.
    try on rig2 'blixard quota ls
        TRACEPARENT=00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01 blixard kernel ls'
    soon 60 on rig2 "grep -qa /v1/kernels $requests"
    exits_with 1 on rig2 "grep -qa /v1/quotas $requests"
}

mirror() {
    try advice rig2 'blixard pull IMAGE' IMAGE=localhost:5000/app
    try on rig2 "grep -qa ^/v2/mirror/app/manifests/ $requests"
    exits_with 1 on rig2 "grep -qa ^/v2/app/ $requests"
    try blixard image rm localhost:5000/app
}

warm_starts() {
    run_vm first rig2 --wait ready --on-node-loss restart busybox sleep 100000
    soon 180 has 'template made' log_of rig2 blixard-agent
    try blixard restart -t 0 first
    names timing.steps
    try holds "$is_warm" advice rig2 'blixard inspect VM' VM=first
}

limited_vm() {
    remove_vms limited copy
    names --disk-bps --disk-iops --net-bps
    is 1 vhost_workers rig2
    run_vm limited rig2 --wait ready --disk-bps 2MB --disk-iops 500 --net-bps 100Mbit busybox sleep 100000
    try holds "$is_warm" on rig2 'blixard inspect limited'
    is 1 vhost_workers rig2
    # The first 2 MiB may pass at once.
    began=$(date +%s)
    try blixard exec limited dd if=/dev/zero of=/file bs=1M count=14 conv=fsync
    try test $(($(date +%s) - began)) -ge 5
    remove_vms limited
}

# The steps show the kind of a start before the guest is ready.
cold_starts() {
    names --cold --cmdline
    for option in --cold --cmdline=loglevel=3; do
        run_vm cold rig2 --wait none "$option" busybox sleep 100000
        soon 300 holds 'any(.[0].timing.steps[]; .[0] == "launch")' on rig2 'blixard inspect cold'
        try holds "$is_warm | not" on rig2 'blixard inspect cold'
    done
    remove_vms cold
}

# No other start is traced, because the sample ratio is 0.
traced_start() {
    mentions how-to/tune.md 'or a [trace](trace-requests.md)'
    remove_vms cold
    try on rig2 'TRACEPARENT=00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01 blixard run -d \
        --wait ready --cold --name cold --constraint node=rig2 -m 128M --disk 64M busybox sleep 100000'
    for service in agent netd vmm; do soon 60 on rig2 "grep -qa blixard-$service $requests"; done
    remove_vms cold
}

fork_in_pool() {
    remove_vms copy
    try blixard exec first sh -c 'echo in memory >/run/state'
    devices=$(on rig2 'dmsetup ls --target thin | wc -l')
    try blixard fork first copy
    is 'in memory' blixard exec copy cat /run/state
    try test "$(on rig2 'dmsetup ls --target thin | wc -l')" -gt "$devices"
    remove_vms copy
}

measurements() {
    names 'blixard top' 'blixard stats -o wide' blixard_storage_write_seconds
    # Both commands run until they are ended, and `top` needs a terminal.
    soon 60 has first sh -c '{ sleep 4; printf q; } |
        timeout 30 script -qec "stty rows 40 cols 160; TERM=xterm blixard top" /dev/null'
    soon 60 has 'HOST MEM' timeout 4 blixard stats -o wide
    try has blixard_storage_write_seconds_count metrics
    soon 20 has 'name="first"' metrics
    try lacks 'blixard_vm_device_total{' metrics
    try has 'blixard_vms_without_numbers 1' metrics
}

# room_after OPTION FIELD: sets an option that the page has, and prints what rig2 has for VMs then.
room_after() {
    names "$1"
    # shellcheck disable=SC2086 # an option and its value
    try blixard node set $1 rig2 >&2
    room "$2"
}
room() { blixard node show rig2 | jq -er ".[0].room.$1"; }
usual_room() {
    try blixard node set --overcommit-cpu 10000 --overcommit-memory 100 --reserve-memory "$reserve"M rig2
}

room_of_a_node() {
    # Only rig2 has a VM.
    names 'run --strategy pack'
    is rig2 blixard run --strategy pack --dry-run busybox true
    try lacks rig2 blixard run --dry-run busybox true

    reserve=$(blixard node set rig0 | jq -er .reserve_memory_mib)
    usual_room
    cpu=$(room cpu_milli) memory=$(room memory_mib)
    try test "$(room_after '--overcommit-cpu 100' cpu_milli)" -eq $((cpu / 100))
    more_memory=$(room_after '--overcommit-memory 150' memory_mib)
    try test "$more_memory" -gt "$memory"
    try test "$(room_after '--reserve-memory 4G' memory_mib)" -lt "$more_memory"
    usual_room
}

logged_requests() { log_of rig2 blixard-node | grep -c ' INFO request: '; }

reloaded_settings() {
    names limits.connections limits.long-connections log.level info,request=warn
    configure rig2 node.toml "$with_server"
    try on rig2 'blixard config reload'
    configure rig2 node.toml "$with_server"'
        limits.connections = 4096
        limits.long-connections = 16384
        rate-limits.per-token = 1
        log.level = "info,request=warn"'
    reloaded=$(on rig2 'blixard config reload')
    for setting in limits.connections limits.long-connections rate-limits.per-token log.level; do
        try has "$setting: applied" echo "$reloaded"
    done

    token=$(blixard token create --replace --role viewer hasty)
    earlier_lines=$(logged_requests)
    try has 'status 429' ten_requests 10.77.0.3 "$token"
    try on rig2 'blixard ps'
    try blixard token rm hasty
    is "$earlier_lines" logged_requests
}

announced_restart() {
    try blixard update --constraint 'node in (rig0,rig2)' first
    # Only the leader knows when a node has last answered.
    lead_from_rig0
    soon 30 holds '.[0].heard_ms_ago != null' blixard node show rig2
    earlier_start=$(field_of first '[.node, .epoch, .start] | tojson')
    try advice rig0 'blixard node reboot NODE' NODE=rig2
    try on rig2 'systemctl stop blixard-node'
    # The lease is 20 s.
    soon 90 holds '.[0].heard_ms_ago > 25000' blixard node show rig2
    try has 'rig2 reboots; its VMs wait for it' blixard node ls

    restore_settings rig2
    try on rig2 'systemctl restart blixard-agent'
    restart_node rig2
    soon 60 blixard exec first true
    is "$earlier_start" field_of first '[.node, .epoch, .start] | tojson'
    try blixard node reboot --for 0s rig2
}

clean_up() {
    remove_vms first
    stop_server rig2
}
