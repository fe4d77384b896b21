# Causes the condition of each alert, sees it fire in Prometheus, and follows its runbook. A part of
# operations.sh. Each step first undoes what a failed run of it has left.
#
# Some alerts end only when their range has passed. Their steps come first, so that nothing waits for that.
steps="start_prometheus elections_and_a_crash restarted_service failed_starts stopped_agent_and_netd
    lost_log_lines_and_spans unhealthy_vm_and_slow_disk full_disk_and_memory lost_node lost_majority
    failed_renewal all_alerts_have_fired_and_ended stop_prometheus"

. "$tests/operations/alerts/prometheus.sh"
. "$tests/operations/alerts/tools.sh"
. "$tests/operations/alerts/cluster.sh"
. "$tests/operations/alerts/host.sh"
. "$tests/operations/alerts/vms.sh"
