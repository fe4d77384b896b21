# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# Causes the condition of each alert, sees it fire in Prometheus, and follows its runbook. A part of
# operations.sh. Each step first undoes what a failed run of it has left.
. "$tests/operations/alerts/prometheus.sh"
. "$tests/operations/alerts/tools.sh"
. "$tests/operations/alerts/cluster.sh"
. "$tests/operations/alerts/host.sh"
. "$tests/operations/alerts/vms.sh"
