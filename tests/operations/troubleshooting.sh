# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# docs/how-to/troubleshoot.md. The VMs run on rig1, so that rig0 keeps a majority when rig1 has a fault.
. "$tests/operations/checks.sh"

next_step() {
    its_host=$1
    shift
    documented "$its_host" how-to/troubleshoot.md "$@"
}

# says MESSAGE COMMAND...: whether a command prints a message that the page quotes. `…` stands for any text.
says() {
    mentions how-to/troubleshoot.md "\`$1\`"
    pattern=$(printf '%s\n' "$1" | sed 's/…/*/g')
    shift
    said=$("$@" 2>&1) || :
    # shellcheck disable=SC2254 # a pattern
    case $said in *$pattern*) ;; *) printf '%s\n' "$said" | tail -n 30; return 1 ;; esac
}

# Prints the body and the status of the probe of rig1.
readiness() {
    on rig1 "curl -sS -w ' status %{http_code}' --unix-socket /run/blixard/node.sock http://node/health/ready"
}

hooks='[[hooks]]
name = "strict"
on = ["before-create"]
projects = ["strict"]
command = ["/bin/sh", "-c", "echo not today; exit 1"]
[[hooks]]
name = "slow"
on = ["before-create"]
projects = ["slow"]
command = ["/bin/sleep", "10"]
timeout-ms = 1000'

wrong_settings() {
    configure rig1 node.toml 'limits.connections = 0'
    since=$(on rig1 'date +%s')
    try on rig1 'systemctl restart --no-block blixard-node'
    soon 90 says 'the settings are wrong' on rig1 "journalctl -q -u blixard-node --since @$since"
    # systemd would start it five times a second.
    try on rig1 'systemctl stop blixard-node'
    try says 'cannot connect to the node at …' on rig1 'blixard ps'
    exits_with 3 next_step rig1 'systemctl status blixard-node'
    check='/usr/libexec/blixard/blixard-node --config /etc/blixard/node.toml --check-config'
    try has 'limits.connections = "0"' documented rig1 how-to/change-settings.md "$check"
    configure rig1 node.toml '' "$hooks"
    try documented rig1 how-to/change-settings.md "$check"
    restart_node rig1
    try says 'cannot connect to the node at …' runuser -u nobody -- blixard ps

    configure rig1 node.toml 'snapshot-after = 6000' "$hooks"
    try has 'snapshot-after: not applied' next_step rig1 'blixard config reload'
    configure rig1 node.toml '' "$hooks"
}

refusing_hooks() {
    try says 'the hook … refuses this' on rig1 'blixard run -d --project strict busybox true'
    try has 'not today' on rig1 'blixard run -d --project strict busybox true'
    try says 'the hook … has to agree to this' on rig1 'blixard run -d --project slow busybox true'
    soon 30 has slow log_of rig1 blixard-node
}

missing_keys() {
    keys=/var/lib/blixard/node/secret-keys
    try on_all "chmod 700 $keys"
    printf %s value | try blixard secret set waited-for
    # Nodes would fetch a removed file from each other before all have lost it.
    try on_all "chmod 000 $keys"
    try says "cannot decrypt the key of the cluster's authority" blixard doctor
    run_vm web rig1 --wait none --on-node-loss restart --secret waited-for -p 8080:80 \
        busybox httpd -f -h /etc
    soon 300 vm_is web '.phase == "running"'
    try says 'has not started with its secrets' blixard start --timeout 3s web
    soon 30 has 'has not confirmed' next_step rig1 'blixard inspect VM' VM=web
    try has '0 of 1 running' next_step rig0 'blixard secret ls'
    refused curl -sS -m 5 http://10.77.0.2:8080/os-release
    try on_all "chmod 700 $keys"
    soon 90 has ID=busybox curl -sS -m 5 http://10.77.0.2:8080/os-release
}

first_commands() {
    try as_written rig1 how-to/troubleshoot.md 'blixard events --since 10m' VM=web >/dev/null
    try holds '.[0].timing.steps | length > 0' next_step rig1 'blixard inspect VM' VM=web
    # The port of the VM is on its host only.
    refused curl -sS -m 5 http://10.77.0.1:8080/os-release
    try has 8080 next_step rig0 'blixard port VM' VM=web
    try holds '.[0].node == "rig1"' next_step rig0 'blixard inspect VM' VM=web

    try blixard node cordon rig1
    soon 30 has 'status 503' readiness
    try blixard node uncordon rig1
    soon 30 has 'status 200' readiness
}

refused_tokens() {
    try says 'a token is needed' curl -sSk -m 60 https://10.77.0.1:7440/v1/kernels
    token=$(blixard token create --replace --role viewer reader)
    try says 'no policy permits …' with_token "$token" stop web
    exits_with 7 next_step rig0 'blixard policy test TOKEN ACTION PROJECT/NAME' \
        TOKEN=reader ACTION=vm:stop PROJECT/NAME=default/web
    request=$(with_token "$token" stop web 2>&1 | sed -n 's/.*request \([0-9A-Z]\{26\}\).*/\1/p')
    [ -n "$request" ] || fail "the error names no request"
    soon 30 has "$request" log_of rig0 blixard-node

    echo 'forbid (principal == Token::"reader", action == Action::"vm:logs", resource);' |
        try blixard policy put --name no-logs -
    try says 'the policy … forbids …' with_token "$token" logs web
    try has no-logs next_step rig0 'blixard policy test TOKEN ACTION PROJECT/NAME' \
        TOKEN=reader ACTION=vm:logs PROJECT/NAME=default/web
    try blixard policy rm no-logs

    try blixard token rm reader
    try says 'this token is unknown or has expired' with_token "$token" ps
    try lacks reader next_step rig0 'blixard token ls'
}

no_room() {
    exits_with 5 blixard run -d --constraint node=nowhere busybox true
    try has '3 refused by' next_step rig0 'blixard run --explain IMAGE' \
        'IMAGE=--constraint node=nowhere busybox true'
    try blixard quota set --vms "$(blixard ps -a -o name | wc -l)"
    exits_with 5 blixard run -d busybox true
    try has 1/1 next_step rig0 'blixard quota show'
    try blixard quota rm
}

limits_and_breakers() {
    mentions how-to/troubleshoot.md 'set `log.burst` to 0, or raise `log.buffer`'
    configure rig0 node.toml 'rate-limits.per-token = 1
        breaker.failures = 2
        breaker.open-ms = 5000
        log.burst = 0
        log.buffer = 4096'
    try next_step rig0 'blixard config reload'
    token=$(blixard token create --replace --role viewer reader)
    try says 'the limit of … requests per second …' ten_requests 10.77.0.1 "$token"

    stop_server rig0
    exits_with 1 blixard pull localhost:5000/app
    soon 60 says 'not tried again yet, after … failures in a row' blixard pull localhost:5000/app
    start_server rig0
    soon 60 blixard pull localhost:5000/app
    try blixard image rm localhost:5000/app

    restore_settings rig0
    try has 'rate-limits.per-token: applied' blixard config reload
    try lacks 'status 429' ten_requests 10.77.0.1 "$token"
    try blixard token rm reader
}

ended_vm() {
    run_vm brief rig1 --restart no busybox sh -c 'echo it is broken; exit 3'
    is 3 blixard wait --timeout 300s brief
    soon 30 has 'it is broken' next_step rig0 'blixard logs --stream all VM' VM=brief
    try next_step rig0 'blixard start --rescue VM' VM=brief
    try blixard exec brief true
    try blixard stop -t 0 brief

    try next_step rig0 'blixard update --restart after-boot VM' VM=brief
    try next_step rig0 'blixard start VM' VM=brief
    is 3 blixard wait --timeout 300s brief
    remove_vms brief
}

waiting_change() {
    change=$(date +%s)
    try blixard update -e "CHANGE=$change" web
    try lacks "$change" blixard exec web env
    try next_step rig0 'blixard restart VM' VM=web
    try has "CHANGE=$change" blixard exec web env
}

unreachable_vm() {
    blixard network inspect back >/dev/null 2>&1 || try blixard network create back
    blixard network deny default back >/dev/null 2>&1 || :
    run_vm peer rig1 --wait ready --network back busybox sleep 100000
    peer=$(field_of peer '.addresses[0]')
    exits_with 1 blixard exec web ping -c 1 -W 3 "$peer"
    try next_step rig0 'blixard network allow FROM TO' FROM=default TO=back
    soon 60 blixard exec web ping -c 1 -W 3 "$peer"
}

other_firewalls() {
    on rig1 'systemctl stop operations-firewall 2>/dev/null || :'
    add_table rig1 explicit forward 'iifname "bx*" drop'
    is nothing guest_gets web 10.77.0.1
    try has 'iifname "bx*" drop' next_step rig1 'sudo nft list ruleset'
    remove_table rig1 explicit
    soon 60 has 'a page' guest_gets web 10.77.0.1

    # Only its owner can change this table, as with firewalld. The table ends with the process.
    try on rig1 "printf '%s\n' >/root/owned.nft 'add table inet owned { flags owner; }' \
            'add chain inet owned of_test { type filter hook forward priority 0; policy drop; }'
        systemd-run -q --collect --unit operations-firewall sh -c 'tail -f /root/owned.nft | nft -i'"
    soon 60 has nothing guest_gets web 10.77.0.1
    try has 'chain inet owned of_test' next_step rig1 'sudo blixard doctor'
    try on rig1 'systemctl stop operations-firewall; rm /root/owned.nft'
    soon 60 has 'a page' guest_gets web 10.77.0.1
}

missing_names() {
    address=$(field_of web '.addresses[0]')
    # The address is that of blixard-names. Without it the guest would soon ask servers outside of the rig.
    look_up='nslookup -type=a web.default.internal 169.254.88.53 || :'
    try on rig1 'systemctl stop blixard-names'
    try lacks "$address" blixard exec web sh -c "$look_up"
    exits_with 3 next_step rig1 'systemctl status blixard-names'
    try on rig1 'systemctl start blixard-names'
    soon 60 has "$address" blixard exec web sh -c "$look_up"
}

# A node names its last leader for a while.
says_no_leader() {
    says 'no leader is known' on rig1 'blixard token create --role viewer never' ||
        says 'node … leads and cannot be reached' on rig1 'blixard token create --role viewer never'
}

lost_node() {
    remove_table rig1 cut
    soon 120 cluster_is_whole
    # An earlier attempt may have moved it.
    vm_is web '.node == "rig1"' >/dev/null || run_vm web rig1 --on-node-loss restart busybox sleep 100000
    try blixard update --constraint 'node in (rig0,rig1)' web
    try blixard exec web sh -c 'touch /file; sync'
    remove_vms peer
    lead_from_rig0

    add_table rig1 cut input 'tcp dport 7440 drop; tcp sport 7440 drop'
    soon 60 has 'status 503' readiness
    try has '"down"' readiness
    soon 90 says_no_leader
    soon 180 holds '.[0].status == "down"' blixard node show rig1
    try has down next_step rig0 'blixard node ls'
    remove_table rig1 cut

    soon 120 vm_is web '.node == "rig0"'
    try blixard wait --for ready --timeout 300s web
    try blixard exec web test ! -e /file
    soon 120 cluster_is_whole
    remove_vms web
}

pending_vm() {
    try on rig1 'systemctl start blixard-agent'
    remove_vms waiting
    try on rig1 'systemctl stop blixard-agent'
    run_vm waiting rig1 --wait none busybox sleep 100000
    soon 30 holds '.[0] | .phase == "pending" and (.reason // "" | startswith("agent unreachable"))' \
        next_step rig1 'blixard inspect VM' VM=waiting
    soon 60 has 'rig1 gets no new VMs' next_step rig0 'blixard node ls'
    try on rig1 'systemctl start blixard-agent'
    remove_vms waiting
}

disk_without_record() {
    disk=01M7Y5CP56JGNWCGS4SC77ARG4
    try on rig1 "truncate -s 64M /var/lib/blixard/agent/volumes/$disk.img; systemctl restart blixard-agent"
    soon 60 says 'volumes that belong to no VM' log_of rig1 blixard-agent
    soon 60 has "$disk" next_step rig0 'blixard volume ls --kept'
    try blixard volume rm "$disk"
    soon 60 on rig1 "test ! -e /var/lib/blixard/agent/volumes/$disk.img"
}

clean_up() {
    remove_vms web peer brief waiting
    for disk in $(blixard volume ls --kept --node rig1 -o name); do try blixard volume rm "$disk"; done
    ! blixard network inspect back >/dev/null 2>&1 || try blixard network rm back
    lacks waited-for blixard secret ls >/dev/null || try blixard secret rm waited-for
    stop_server rig0
    restore_settings rig1
    restart_node rig1
}
