#!/bin/sh
# Measures the web console with 10,000 VMs, on a node with a simulated agent. Needs root.
#   console.sh FOLDER-OF-PROGRAMS AGENT      AGENT is the example `agent` of blixard-node
# shellcheck source-path=SCRIPTDIR
set -eu
if [ $$ != 1 ]; then
    work=$(mktemp -d /var/tmp/bench-console-XXXXXX)
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --pid --fork --mount-proc --kill-child sh "$0" "$@"
    exit
fi
. "$(dirname "$0")/stand-in-content.sh"
PATH=$(realpath "$1"):$PATH
export BLIXARD_HOST="${work:?}/node.sock"
ip link set lo up
echo init >"$work/init"
sleep infinity | "$2" "$work/agent.sock" &
blixard-node --state "$work/node" --agent "$work/agent.sock" --socket "$BLIXARD_HOST" --init "$work/init" \
    --name n1 --small-defaults true 2>"$work/node.log" &
tries=0
until blixard node set n1 --overcommit-cpu 1000000 --overcommit-memory 10000 --overcommit-disk 10000 \
    >/dev/null 2>&1; do
    [ $((tries += 1)) -lt 100 ] || { tail "$work/node.log" >&2; exit 1; }
    sleep 0.2
done
add_content "$BLIXARD_HOST" "$work"
cd "$(dirname "$0")/../cluster/ui"
BENCH=1 npx --no playwright test
