# shellcheck shell=sh disable=SC2154 # the files share variables
# Runs Prometheus on rig0 with the rules of the product, and asks it about alerts.
rules=/opt/source/nix/monitoring/alerts.yml
monitoring=$folder/alerts
# The lab and the rig share this file.
fired=/opt/work/fired
prometheus=127.0.0.1:9090

address_of() { echo "10.77.0.$((${1#rig} + 1))"; }

# holds QUERY: whether the query has a result.
holds() {
    answer=$(curl -sS -m 20 "http://$prometheus/api/v1/query" --data-urlencode "query=$1") || return
    case $answer in *'"result":[{'*) ;; *) return 1 ;; esac
}

# awaited SECONDS QUERY: waits until it has one. If it gets none, shows the alerts that are active.
awaited() {
    step "waiting for $2"
    deadline=$(($(date +%s) + $1))
    until holds "$2" 2>/dev/null; do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            curl -sS -m 20 "http://$prometheus/api/v1/alerts" | jq -c '.data.alerts[] | [.state, .labels]' >&2
            fail "$2: not within $1 s"
        fi
        sleep 2
    done
}

# firing ALERT [HOST]: prints the query for this alert. Its name has no `Blixard`.
firing() {
    labels="alertname='Blixard$1',alertstate='firing'"
    [ $# = 1 ] || labels="$labels,instance='$(address_of "$2"):9440'"
    echo "ALERTS{$labels}"
}

# fires ALERT [HOST]: waits until the alert fires, and notes that for the last check.
fires() {
    awaited 120 "$(firing "$@")"
    echo "Blixard$1" >>"$fired"
}

# quiet ALERT...: waits until none of these alerts is pending or firing. Prometheus must reach all nodes,
# because the alerts of a node also end when its metrics are missing.
quiet() {
    awaited 120 "count(up == 1) == 3 unless on () ALERTS{alertname=~\"Blixard($(echo "$*" | tr ' ' '|'))\"}"
}

monitor_hosts() {
    stop_unit rig0 alerts-prometheus
    rm -rf "$monitoring"
    mkdir "$monitoring"
    for host in $hosts; do
        settings=$(block how-to/monitor.md '[metrics]' "192.0.2.1=$(address_of "$host")")
        add_settings "$host" metrics "$settings" 'interval-ms = 2000'
    done
    try on_all 'systemctl restart blixard-node'

    # Only durations change. The ranges of a minute must hold several elections, or the restart of a node.
    sed -E -e 's/for: [0-9]+[ms]$/for: 3s/' -e 's/\[5m\]/[20s]/g' -e '/dropped_lines/s/\[15m\]/[20s]/' \
        -e 's/\[(15|30)m\]/[1m]/g' -e 's/> 3600$/> 5/' "$rules" >"$monitoring/alerts.yml"
    echo 'global: {evaluation_interval: 2s}' >"$monitoring/prometheus.yml"
    block how-to/monitor.md rule_files "/usr/share/blixard/monitoring=$monitoring" 30s=3s 192.0.2.=10.77.0. \
        >>"$monitoring/prometheus.yml"
    try systemd-run -q --collect --unit alerts-prometheus /opt/work/bin/prometheus \
        "--config.file=$monitoring/prometheus.yml" "--storage.tsdb.path=$monitoring/data" \
        "--web.listen-address=$prometheus"
}

start_prometheus() {
    monitor_hosts
    soon 120 cluster_is_whole
    all_alerts_have_ended
}

# Hosts of the lab always have one problem: their VMs run without limits.
all_alerts_have_ended() {
    [ "$place" = lab ] || { quiet '.*'; return; }
    awaited 120 "count(blixard_host_problems == 1) == 3 unless on () ALERTS{alertname!='BlixardHostProblems'}"
}

all_alerts_have_fired() {
    # The README names the tests for the alerts about backups and Ceph.
    sed -n 's/^ *- alert: //p' "$rules" | grep -Ev 'Backup|StorageUnreachable' | sort >"$monitoring/all"
    try test -s "$monitoring/all"
    # A restore breaks up the cluster, so the part `recovery` causes and checks its alert.
    sed -n 's/^ *fires /Blixard/p' "$tests/operations/recovery.sh" | sort -u - "$fired" |
        diff "$monitoring/all" - || fail "these alerts have not fired"
}

end_monitoring() {
    stop_unit rig0 alerts-prometheus
    rm -rf "$monitoring/data"
    try on_all "$(without_settings metrics)"
}

stop_prometheus() {
    end_monitoring
    soon 120 cluster_is_whole
}
