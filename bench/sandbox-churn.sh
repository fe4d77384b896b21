#!/bin/sh
# Creates sandboxes through the SDK, lets them expire, and shows what is left. The VMM is the stand-in of
# tests/data, so there are no guests. Needs root, and `sh tests/e2b.sh pinned`.
#   sandbox-churn.sh FOLDER-OF-PROGRAMS STAND-IN [COUNT]
# shellcheck source-path=SCRIPTDIR
set -eu
. "$(dirname "$0")/stand-in-host.sh"
tools=$(dirname "$0")/../target/e2b
blixard cluster init --address 127.0.0.1:7440 --trusted-network >/dev/null
E2B_API_KEY=$(blixard token create --role user --project default sdk)
export E2B_API_KEY E2B_API_URL=http://127.0.0.1:7450 E2B_SANDBOX_URL=http://127.0.0.1:7450
blixard -H https://127.0.0.1:7440 sandbox serve --key-file "$work/key" --template stand-in --memory 32M >/dev/null &
gateway=$!
curl -s --retry 10 --retry-connrefused $E2B_API_URL/health

count() {
    echo "$1: $(find "$cgroup" -name cgroup.procs -exec cat {} + | wc -l) VMMs, $(ip -o link | grep -c ': bxv' || :) nics," \
        "$(find "$cgroup" "$work/agent" /run/blixard | grep -cE '[0-9A-Z]{26}' || :) cgroups and files of VMs"
}
blixard run -d --wait ready --name probe -m 32M stand-in sync >/dev/null
count "with one VM"
blixard rm -f --wait probe >/dev/null
PYTHONPATH=$tools/pinned/python "$tools/runtime/bin/python" "$(dirname "$0")/sandboxes.py" churn "${1:-1000}" $gateway
count left
