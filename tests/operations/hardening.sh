# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# docs/how-to/harden.md. The settings go to rig1. The last steps treat it as an attacker's, and it joins again
# without them.
. "$tests/operations/checks.sh"

checklist() {
    its_host=$1
    shift
    documented "$its_host" how-to/harden.md "$@"
}
create_ci_token() {
    blixard token rm ci >/dev/null 2>&1 || :
    checklist rig0 'blixard token create --role user --project web --ttl 720h ci'
}

healthy_hosts() {
    mentions how-to/harden.md '`sudo blixard doctor` reports nothing `bad` on any host'
    try on_all 'sudo blixard doctor'
}

node_settings() {
    start_server rig0
    try on rig1 'groupadd -f web-team; id ann 2>/dev/null || useradd -G blixard,web-team ann'
    access=$(block how-to/grant-access.md '[[socket-access]]')
    mentions how-to/harden.md '`metrics.listen`'
    mentions how-to/harden.md '`socket-access`'
    mentions how-to/harden.md '`limits.images-mib`'
    configure rig1 node.toml 'metrics.listen = "10.77.0.2:9440"
        limits.images-mib = 1
        rate-limits.per-token = 1
        rate-limits.burst-seconds = 3' "$access"
    variables=$(block how-to/trace-requests.md \
        BLIXARD_NODE_TRACES_HEADERS https://otlp.vendor.example=http://10.77.0.1:5000)
    configure rig1 node.env "$variables"
    documented rig1 how-to/configure-registries.md 'sudo chmod 600 /etc/blixard/node.env'
    restart_node rig1

    try has 'Permission denied' on rig1 'runuser -u ann cat /etc/blixard/node.env'
    try has socket-access on rig1 'runuser -u ann cat /etc/blixard/node.toml'
    try on rig1 'runuser -u ann -- blixard ps --project web'
    exits_with 7 on rig1 'runuser -u ann -- blixard ps'
    try has 'cannot connect' on rig1 'runuser -u nobody -- blixard ps'
    # The collector gets the header that only node.env has.
    soon 60 grep -qa '^/otlp/v1/traces Basic ' "$requests"
    mentions how-to/harden.md 'setting `listen` is not set'
    try has socket-access on rig1 '! /usr/libexec/blixard/blixard-node --config /etc/blixard/node.toml \
        --listen 127.0.0.1:7441 --check-config'
}

tokens_and_quotas() {
    token=$(create_ci_token)
    try with_token "$token" ps -p web
    exits_with 7 with_token "$token" ps -p default
    exits_with 7 with_token "$token" token create --role viewer another
    try blixard token create --replace --role admin --ttl never unlimited >/dev/null
    try holds 'map({(.name): .}) | add
        | ((.ci.expires_at_ms - .ci.created_at_ms) / 3600000 | round) == 720
        and .unlimited.expires_at_ms == null' blixard token ls -o json
    try has unlimited checklist rig0 'blixard token ls'
    try blixard token rm unlimited
    try lacks unlimited blixard token ls

    unused=$(blixard cluster token create -o json | jq -er .name)
    try has "$unused" checklist rig0 'blixard cluster token ls'
    try blixard cluster token rm "$unused"
    try lacks "$unused" blixard cluster token ls

    try blixard quota set -p web --memory 128M
    exits_with 5 with_token "$token" run -d --project web -m 256M busybox true
    try blixard quota rm -p web
}

limits_of_the_node() {
    token=$(create_ci_token)
    answers=$(ten_requests 10.77.0.2 "$token")
    try has 'status 200' echo "$answers"
    try has 'status 429' echo "$answers"
    # Each node has its own limits.
    try lacks 'status 429' ten_requests 10.77.0.1 "$token"
    try has limits.images-mib on rig1 'blixard image import --name another /opt/images/busybox.tar'

    mentions how-to/harden.md '`registries.plain-http`'
    try has 'it does not use TLS' blixard pull 10.77.0.1:5000/app
}

untrusted_vm() {
    mentions how-to/harden.md '`--constraint` and `--toleration`'
    try blixard node set --taint untrusted:no-schedule rig1
    exits_with 5 blixard run --dry-run --constraint node=rig1 busybox true
    printf %s first-password | try blixard secret set password
    mentions how-to/harden.md '`-p 127.0.0.1:8080:80`'
    run_vm untrusted rig1 --wait ready --on-node-loss restart --toleration untrusted -p 127.0.0.1:8080:80 \
        --secret password=PASSWORD -e VISIBLE=plain-value --disk-bps 50MB --disk-iops 500 \
        busybox httpd -f -h /etc
    try vm_is untrusted '.attachments.limits | .disk_bps == 52428800 and .disk_iops == 500'
    soon 60 has ID=busybox on rig1 'curl -sS -m 10 http://127.0.0.1:8080/os-release'
    refused curl -sS -m 5 http://10.77.0.2:8080/os-release

    is first-password blixard exec untrusted sh -c 'echo $PASSWORD'
    viewer=$(blixard token create --replace --role viewer viewer)
    try has plain-value with_token "$viewer" inspect untrusted
    try lacks first-password with_token "$viewer" inspect untrusted
    try blixard token rm viewer
}

# The step `firewall` checks the effect, which may take a minute.
forbidden_ranges() {
    configure rig1 netd.env ''
    try on rig1 'systemctl restart blixard-netd'
    soon 120 has 'a page' guest_gets untrusted 10.77.0.1
    forbid=BLIXARD_NETD_FORBID=10.0.0.0/8,fd00::/8
    mentions how-to/configure-host-network.md \
        "put \`$forbid\` into \`/etc/blixard/netd.env\` and restart \`blixard-netd\`"
    configure rig1 netd.env "$forbid"
    try on rig1 'systemctl restart blixard-netd'
}

agent_settings_and_kernel() {
    mentions how-to/harden.md '| `templates = 0` |'
    configure rig1 agent.toml 'templates = 0
        no_vhost_net = true'
    try on rig1 'systemctl restart blixard-agent'

    release=$(guest_kernel)
    blixard kernel inspect renewed >/dev/null 2>&1 || try checklist rig0 'sudo blixard kernel import' \
        "import=import --kernel /boot/vmlinuz-$release --modules /lib/modules/$release --name renewed"
    earlier_start=$(field_of untrusted .start)
    try checklist rig0 'blixard update --now --kernel NAME VM' NAME=renewed VM=untrusted
    # `update` need not restart the VM, because both kernels have the same content.
    [ "$(field_of untrusted .start)" != "$earlier_start" ] || try blixard restart -t 0 untrusted
    try vm_is untrusted '.spec.kernel == "renewed" and .phase == "running" and (.next_start | length) == 0'
    try holds "$is_warm | not" on rig1 'blixard inspect untrusted'
}

without_vhost_net() {
    # A template would cost another boot.
    configure rig1 agent.toml 'templates = 0'
    try on rig1 'systemctl restart blixard-agent'
    run_vm untrusted rig1 --wait ready busybox sleep 100000
    is 1 vhost_workers rig1

    mentions how-to/harden.md '| `no_vhost_net = true` |'
    configure rig1 agent.toml 'templates = 0
        no_vhost_net = true'
    try on rig1 'systemctl restart blixard-agent'
    try blixard restart -t 0 untrusted
    soon 60 blixard exec untrusted ping -c 1 -W 3 10.77.0.1
    is 0 vhost_workers rig1

    remove_vms untrusted
    restore_settings rig1
    try on rig1 'systemctl restart blixard-agent'
}

firewall() {
    remove_table rig1 hardening
    start_server rig1
    gateway=$(blixard exec untrusted ip -4 route | awk '$1 == "default" { print $3 }')
    soon 120 has nothing guest_gets untrusted 10.77.0.1
    mentions how-to/harden.md "does not apply to the gateway's address"
    is 'a page' guest_gets untrusted "$gateway"

    # rig0 is Prometheus. Its second address stands for a computer that is neither a node nor a user's.
    try ip address replace 10.77.0.99/32 dev eth1
    stranger='curl -sSfk -m 5 --interface 10.77.0.99 https://10.77.0.2:7440/health/live'
    prometheus='curl -sSf -m 5 -o /dev/null http://10.77.0.2:9440/metrics'
    soon 30 on rig0 "$stranger"
    soon 30 on rig2 "$prometheus"
    add_table rig1 hardening input 'tcp dport 7440 ip saddr != 10.77.0.1-10.77.0.3 drop;
        tcp dport 9440 ip saddr != 10.77.0.1 drop; iifname "bx*" tcp dport { 22, 5000 } drop'
    refused on rig0 "$stranger"
    refused on rig2 "$prometheus"
    try ip address delete 10.77.0.99/32 dev eth1
    soon 30 on rig0 "$prometheus"
    is nothing guest_gets untrusted "$gateway"
    try cluster_is_whole
    remove_table rig1 hardening
    stop_server rig1

    # The agent has had time for a template by now.
    try lacks 'template made' log_of rig1 blixard-agent
}

audit_log() {
    soon 60 has 'same chain on' checklist rig0 'blixard audit --verify'
    soon 60 checklist rig0 'blixard audit --verify'
    mentions reference/audit.md 'blixard audit -o json --follow --after SEQ'
    # The command does not end by itself.
    exits_with 124 timeout 6 sh -c "exec blixard audit -o json --follow --after 0 >$folder/audit.json"
    try jq -es 'any(.by == "token:ci" and .outcome == "denied")' "$folder/audit.json"
}

is_member() { blixard node ls -o name | grep -qx "$1"; }

remove_attacked_node() {
    is_member rig1 || return 0
    has_vm=$(blixard ps -a -o name | grep -x untrusted || :)
    [ -z "$has_vm" ] || try blixard update --constraint 'node in (rig0,rig1)' untrusted
    # This has the effect of switching the host off.
    try on rig1 'systemctl stop blixard-node blixard-agent blixard-guard blixard-names
        echo 1 >/sys/fs/cgroup/blixard/cgroup.kill'
    soon 60 checklist rig0 'blixard node down --force NODE' NODE=rig1
    [ -z "$has_vm" ] || soon 120 vm_is untrusted '.node == "rig0"'
    try checklist rig0 'blixard node rm --force NODE' NODE=rig1
    refused is_member rig1
    remove_vms untrusted
}

replace_keys() {
    old_token=$(create_ci_token)
    echo 'forbid (principal, action == Action::"vm:exec", resource);' |
        try blixard policy put -p web --name foreign -
    try checklist rig0 'blixard cluster rotate-authority'
    refused with_token "$old_token" ps -p web
    token=$(create_ci_token)
    soon 30 with_token "$token" ps -p web

    try has 'ci ' checklist rig0 'blixard token ls'
    try checklist rig0 'blixard cluster token ls'
    try has roles checklist rig0 'blixard policy ls'
    mentions how-to/harden.md 'the last one also with `-p` for each project'
    try has foreign blixard policy ls -p web
    try blixard policy rm -p web foreign

    printf %s first-password | try blixard secret set password
    new_key=$(checklist rig0 'blixard secret rotate-key')
    printf %s second-password | try blixard secret set password
    try holds "map(select(.name == \"password\") | .key) == [\"$new_key\"]" blixard secret ls -o json
    try blixard secret rm password
    try blixard token rm ci
}

join_again() {
    stop_server rig0
    ! blixard kernel inspect renewed >/dev/null 2>&1 || try blixard kernel rm renewed
    if ! is_member rig1; then
        restore_settings rig1
        # A boot would have emptied /run.
        try on rig1 'systemctl stop blixard-node blixard-agent blixard-guard blixard-names
            rm -rf /var/lib/blixard/node /var/lib/blixard/agent /var/lib/blixard/names /run/blixard/*.json
            ! id ann 2>/dev/null || userdel ann
            ! getent group web-team || groupdel web-team
            systemctl restart blixard-netd
            systemctl start blixard-guard blixard-agent blixard-names blixard-node'
        soon 120 on rig1 'blixard ps'
        token=$(documented rig0 how-to/add-and-remove-hosts.md 'sudo blixard cluster token create')
        try documented rig1 how-to/add-and-remove-hosts.md 'sudo blixard join TOKEN' "TOKEN=$token"
    fi
    soon 180 cluster_is_whole
    # The taint has gone with the old node.
    soon 60 blixard run --dry-run --constraint node=rig1 busybox true
}
